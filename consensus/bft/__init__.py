"""Byzantine fault-tolerant agreement on one value: one-shot Simplex.

With n >= 3f + 1 validators, of which f may lie, forge, equivocate or stay silent, no two honest validators decide
differently. A certificate proves the decision to anyone with the public keys. Only the decision is Byzantine
fault-tolerant: the validator set and the certificate are recorded in the Raft log, which tolerates only crashes.
"""
