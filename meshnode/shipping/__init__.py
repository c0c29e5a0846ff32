"""Ships a folder to another host, and builds its environment there.

    collect_files       reads a folder and applies ignore rules
    secret_files        detects files that hold secrets
    dotenv_files        separates the settings in .env files from their secrets
    sealing             encrypts those settings, and a job's exported variables, for storage
    bundle              path validation and size limits
    verified_files      writes a received file and checks its digest
    project             a folder's manifest, and its content as a stream
    project_cache       checkouts and environments of projects
    disk_cache          directories by name, with locks and a bound on their size
    requirements        finds the packages that a project asks for
    imports             follows a command's imports through its project
    active_environment  the submitter's interpreter and packages
    package_files       translates the package lists of Poetry, Pipenv and conda
    versions            the installed versions, for a job's later attempts
    installer           builds an environment with uv
    installer_settings  the host's index, proxy and certificate settings
    overlay             a private virtual environment on top of a cached one

Only files are shipped, never pickles, but anyone with the mesh key can run code on every host that accepts apps.
"""
