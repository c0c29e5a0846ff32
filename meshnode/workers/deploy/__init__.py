"""Deploys an app's folder to other hosts: `meshnode app push`.

    collect_files  reads the folder and applies ignore rules
    secret_files   detects files that hold secrets
    bundle         path validation and size limits
    app_store      stores received apps and switches between them atomically
    build_check    builds the programs of a pushed app in a temporary worker
    receiver       accepts a push, and activates it once new workers have loaded it
    sender         sends each host the files it lacks

A push contains files, never pickles, but anyone with the mesh key can run code on every host that accepts apps.
"""
