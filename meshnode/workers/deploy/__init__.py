"""Brings an app's folder to other hosts of the mesh: `meshnode app push`.

    gathering   reads a folder on the way out, and leaves at home what nobody wants sent
    secret_files  detects files that hold secrets, whatever they are called
    files       what may travel: which paths, how many files, how many bytes
    kept        a host's folders: what arrived is written beside the rest, checked, and switched to in one step
    hosting     a host's side: takes files only if it was started to, has new workers load them, and only then switches
    sending     the other side: asks hosts what they have, and sends each what it lacks

Files travel, never pickles; but they are code. Who holds the mesh's key may run it on every host that accepts apps.
"""
