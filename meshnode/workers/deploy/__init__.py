"""Releases an app to other hosts, for `meshnode app push`. `meshnode.shipping` collects and installs its files.

    store the files -> one host installs them -> all hosts start workers and build -> one Raft entry -> tasks name it

sender         takes a push, a rollback or a removal through these steps
rules          decides which releases start and end, and refuses harmful changes
steps          refuses a push whose predictors differ from those of a state that it keeps
messages       the requests to hosts, which `meshnode.node.features.hosted_apps` serves
build_check    builds a release's programs with their states
archives       stores the files of releases, and passes them between nodes
app_store      a host's working folders, and its note of what it runs
earlier_apps   reads the apps that were pushed before releases existed
listing        describes the releases and their hosts
pinning        chooses the code that a run starts with
reload         reloads a node's apps from its own disk
version_check  warns if a script's app differs from the nodes'

The record itself is in `consensus.machines.releases`.
"""
