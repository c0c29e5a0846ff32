"""Chooses the endpoint that serves a model request.

advertisements     the messages that describe each node's models and their health
advertiser         gossips changes to this node's offers
peer_offers        tracks other nodes' offers, and repairs them by digest
dispatch           single flight, tracing, retry and failover; `retry_waiters` tracks the requests in backoff
load_balancer      picks one of a model's local and remote endpoints
prefix_balancer    weighs load against prompt cache hits, using the hashes of `prompt_prefixes`
server_pool        several servers behind one endpoint
model_groups       several models behind one name
stored_responses   the endpoint that stores a Responses API object
catalog            facts about peers' models that are not advertised
upstream_identity  the vendor and upstream name behind a model
"""
