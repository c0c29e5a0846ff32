"""The mesh's replicated state, as pure state machines over the Raft log.

    values.py      variable types and constraints, checked both before proposing and when applying
    variables.py   Register, Unregister, Set, Compare -> Written, Compared, Refusal; changes for watchers
    sessions.py    Start, Renew, Stop -> Granted, Stopped, Refusal; expiry by log time
    ledger.py      Limit, Take -> Limited, Taken, Refusal: mesh-wide limits
    runs.py        CreateRun, ClaimRun, SetCopies, ReportRun, ControlRun -> RunRecord, Refusal: detached runs
    run_accounts.py  opens and closes the ledger accounts of detached runs and sweeps with their commands
    api_keys.py    AddKey, RevokeKey -> ApiKey, Refusal: personal API keys
    promotions.py  Promote, RollBack -> HistoryEntry, Refusal: the default state of each program
    releases.py    Switch -> Switched, Refusal: the versions of apps, with the states of their programs
    composite.py   combines them in one `Machine` behind Raft client sessions; snapshot, restore, digest

How a node's variables API uses them:

    write     Validate with `machine.check(command)`, which raises RefusedByRule. Then propose
              `clients.encode(Run(session, sequence, acknowledged, encode_command(command)))` in the node's open client
              session (raft/client_sessions.py), retrying with the same sequence number. `decode_result(Applied.result)`
              gives Written, Compared or Refusal, as the state may have changed since the check. `Expired` and `Stale`
              mean an unknown outcome. Batch plain Sets with `Runs(..., count, encode_all(sets))` and `decode_results`.
    cas       `Compare(name, expected, value)`, or `Set(..., version=n)` to compare by version.
    register  `Register(Declaration(...))` is idempotent: the same declaration always returns `Written`.
    read      `machine.variables.get(name).value`; linearizable after a ReadIndex or under a lease. Values can be
              cached, because `apply` reports every change.
    watch     `apply` returns changes in log order, each with a unique version that serves as a cursor. After a
              reconnect or `restore`, replay newer changes from `Variable.history`. If the oldest has `before` above the
              cursor, some were dropped: report the gap or return the current value.
    sessions  `Start(id, owner, ttl_ms)`, then `Renew` every third of the TTL. `Declaration(session=id)` ties a
              variable to the session. `Stop` releases everything in one entry.
    leader    Must propose `encode_advance(log_ms)` (see composite.py), or sessions never expire.
"""
