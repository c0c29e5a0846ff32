"""Ships code to other hosts: a folder for a job or a run, or an app for `meshnode app push`.

    collect_files       reads a folder and applies ignore rules
    secret_files        detects files that hold secrets
    bundle              path validation and size limits

    project             a folder's manifest, and its content as a stream
    project_cache       checkouts and environments of projects
    disk_cache          directories by name, with locks and a bound on their size
    requirements        finds the packages that a project asks for
    installer           builds an environment with uv
    installer_settings  the host's index, proxy and certificate settings
    overlay             a private virtual environment on top of a cached one
    notebooks           the command that runs a notebook, with `run_notebook` as its script

    app_store           stores pushed apps and switches between them atomically
    build_check         builds the programs of a pushed app in a temporary worker
    receiver            accepts a push, and activates it once new workers have loaded it
    pinning             records the deployed apps that a run starts with
    sender              sends each host the files it lacks

Only files are shipped, never pickles, but anyone with the mesh key can run code on every host that accepts apps.
"""
