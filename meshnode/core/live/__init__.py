"""Live values: state that one node owns, that changes quickly, and of which only the newest version matters.

A watcher leases a topic from a node, which then sends it each change. Every renewal is answered with the current value,
and a value that is not confirmed expires. Loss and reordering therefore delay a value, but never preserve an old one.

A topic that any node may publish is shared. Its hub, a node chosen by hashing the topic, watches the publishers and
forwards their values, so that connections form a star. Nothing is sent unless a topic is watched or a shared one has a
value.

`protocol` is the state machine, with `feeds` as its sending side and `subscriptions` as its receiving side. It has no
I/O, and takes a clock. `service` adds types and channels.
"""
