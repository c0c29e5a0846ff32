"""Jobs: detached runs that execute a user's own script or command.

    api           submission, and `handle`          request      the command, its folder and options
    host          queues and moves claimed jobs     execution    one attempt, from checkout to results
    process       the node's side of a command      supervisor   the process that limits and ends it
    parts         the stored form of a job          reader       reads it from any copy
    log           the bounded, redacted output      files        saves results for the user
    job_secrets   encryption at rest                attempt      an execution's identity and storage
    terms         whose limits and which prices     verdict      the totals and status of all attempts
    workspace     an attempt's folders              changes      finds the files that it has written
    results       stores those while it runs        kept_files   those that a restart gets back
    result_list   their stored form                 result_parts writes that form
    unstored      files that stay on the host       recovery     stores those of an interrupted attempt
    startup       code that runs inside the job     evaluations  the DSPy scores that it reports
    replay        the gateway that records          notebooks    runs a notebook, with `run_notebook`
    economy       claims the vendors' discounts     receipt      what that has saved
    sweeps        groups of jobs over a grid        sizes        fits a script's searches to the budget

Ownership, fencing and copies are those of `meshnode.detached`. A job's rows are its recorded model responses.
"""
