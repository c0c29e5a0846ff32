"""State replication: runs the Raft core and streams its commits to the other nodes.

    service             the public API: propose, barrier, listen, status
    replica             drives the core: batches proposals, serves reads, applies entries
    store               Raft storage, on disk or in memory (a node without a data directory never reuses its identity)
    voter_policy        chooses voters and learners; `voter_manager` applies the choice
    steadiness          ranks hosts for that choice; `voter_report` explains it
    quorum_diagnosis    names the voters that a leaderless mesh waits for
    replica_status      detects that this replica was replaced while offline
    change_feed         serves committed entries to nodes without a log; `feed_follower` consumes them
    write_submission    sends writes to the leader, with batching and retries
    leader_check        looks for a new leader while requests get no response
    linearizable_reads  read barriers
    messages            wire messages

The path of a write:

    variables.set -> service (client session, retried until the deadline) -> Submit to the leader, one batch per tick
      -> core: Persist and Send concurrently -> Apply -> machine -> outcomes, returned per batch

    client -> leader -> its own disk                -> majority -> apply -> response -> client
                     -> a follower -> its disk -> ack
                     -> the other followers, in batches up to 20 ms later

CPU time limits throughput and wake-ups dominate latency, so concurrent work is batched. The writes of one tick share a
request, a proposal, a message per follower, an fsync and a response. Plain Sets share one columnar entry.

    client      Sends a lone write immediately and batches concurrent ones. Messages are unacknowledged; unanswered
                writes are resent with the same sequence numbers.
    leader      Sends entries before writing them to disk, and responds before any other work after a commit. Only a
                majority of voters gets entries immediately (`consensus.raft.deferred_followers`).
    follower    Acknowledges durable entries and applies commits in batches, up to 4 ms later. The commit index arrives
                with the next entries, or alone after 2 ms.
    others      Follow a replica's feed, in parts 3 ms apart under load. They apply their own writes from the
                responses, so the feed omits those.

None of these delays applies to an entry that a reader is waiting for.
"""
