"""The `Config` fields that a process takes over from a member of its mesh.

They are listed here because commands need them before they can afford to import `Config`.
"""

#: The same on every member, so an invitation carries them. `variables_url` may contain a password.
MESH_WIDE_SETTINGS = ("gossip_profile", "gossip_transport", "variables_url")
#: What a client or a job copies from the node on its own machine.
HOST_SETTINGS = (*MESH_WIDE_SETTINGS, "key_file", "bind", "insecure", "direct_links")
