"""Deploys an app to other hosts for `meshnode app push`. `meshnode.shipping` collects its files.

app_store    stores pushed apps and switches between them atomically
build_check  builds the programs of a pushed app in a temporary worker
receiver     accepts a push, and activates it once new workers have loaded it
pinning      records the deployed apps that a run starts with
sender       sends each host the files it lacks
"""
