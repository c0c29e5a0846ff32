"""Replicated state on the mesh: the Raft core at work, and everybody who follows what it commits.

    store       what the core persists, on disk (write-ahead log and snapshots) or, for a node without a data directory,
                in memory: such a node never comes back under its identity, so it has nothing to remember
    replica     the core under the driver: proposals in batches, reads, applying to the machine
    placement   decides, pure: who votes, who learns, who is replaced
    standing    whether this node still keeps the state, or was replaced while it was away
    following   for everybody else: the committed stream, from any node that has it
    messages    what travels on the coordination channel
    lines       the same, straight from node to node, where much is said
    service     one door for all of it: propose, barrier, watch, status

A command's way:

    variables.set -> service (client session, retried until the deadline) -> Submit to the leader, a batch per tick
      -> core: Persist and Send at once -> Apply -> machine -> outcome, back by the batch

    client -> leader -> its own disk                -> majority -> apply -> answer -> client
                     -> a follower -> its disk -> reply
                     -> up to 20 ms later the others, whatever has gathered

Processor time is what bounds the rate, and wake-ups are what a write alone waits for. So concurrent work is
batched: the writes of one tick are one request, one proposal, one message to each follower, one frame with one sync in
the log, and one answer. Writes that only set a value are one entry, held by columns.

    client      A write alone leaves at once. Beside others few wait to go together (`submission`). Requests and answers
                are neither kept nor acknowledged: what got no answer is sent again, each write under its own number.
    leader      It hands entries to its disk after it has sent them, and answers before it does anything else that a
                commit brings about. As many voters as a majority takes get entries at once
                (`consensus.raft.deferred_followers`).
    follower    It answers when its disk has the entries, and applies what is committed up to 4 ms later, several writes
                together. News of a commit travel with the next entries, or alone after 2 ms.
    others      Nodes that keep no log follow a replica's stream in parts, 3 ms apart while much is written. They see
                their own writes once these are answered, so the replica leaves those out (`following`).
"""
