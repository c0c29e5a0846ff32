"""Invitations: single-use tokens with which a new machine obtains the mesh key.

    token      the string that a user copies        store      a node's invitations, as hashes
    exchange   the TLS exchange on the base port    service    creating, listing and revoking from any member

The node that issues an invitation is the only one that can redeem it, so single use needs neither a leader nor a
quorum. The joiner authenticates the issuer by the node id in the token, and the issuer the joiner by the secret.
"""
