"""The private gateway of a job's attempt, which records model responses and replays them after a restart.

listener          the loopback server and its key
vendor_routes     the variables and URLs by which each vendor's clients arrive
shell_variables   the same under `meshnode exec`, which keeps the user's own
redirects         where a request goes that the job's hooks have redirected
named_servers     sends requests to the URLs that a script names
server_checks     the job's own servers, and requests that a budget cannot price
ollama_routes     stands in for a local Ollama
worker_gateway    the same routes for a job's workers on other hosts
attempt_gateway   the choice between replaying and sending a request
matcher           finds the recorded response that a request may get
replaced_servers  warns of a replayed response whose server is gone
request_keys      the hashes of a request
own_values        the folders, random codes and times that an attempt made up
uploads           the content behind the ids of an attempt's uploaded files
notes             the reports of the job's Python, and its recorded choices
recorded_response whether a response is usable, and its form for this attempt
difference        the diff of a request against a recorded one
journal           finds, claims and appends the run's recorded responses
rows              a request and its response as a row of the run
sender            sends a request, and waits out outages
flights           a request in flight, which outlives the clients that read it
interruption      the reason to stop the script
"""
