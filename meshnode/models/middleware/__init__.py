"""Backends around a backend: each adds one care, and people can put their own in between.

    throttle     so many calls at once, fewer when the server says it is too much
    patience     time limits: to the first token, between tokens, for the whole
    breaker      a server that fails is asked rarely until it answers again
    retry        asks again, or elsewhere, when that may help; never after the first token
    hedging      asks a second time when the first takes unusually long
    sharing      equal calls are one, while under way and from the mesh's cache
    redaction    removes secrets from a provider's errors; wraps the provider directly

An endpoint has the first three about it, at its own node, so that they hold for all who ask. Retrying is done in one
layer only, by the node that was asked first: `meshnode.models.routing`.
"""
