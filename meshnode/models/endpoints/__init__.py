"""Endpoints: one model on one node, with its provider and middleware.

local               this node's endpoints; `vendor_models` opens them on demand, and `discovery` finds local servers
remote              those of its peers; `peer_requests` is the serving side
profile             an endpoint's APIs, token limits and parameter rules, which `request_parameters` applies
api_fallback        translates API formats that a provider lacks; see also `compatible_chat` and `native_formats`
billable            whether a request reached a model
statistics          in-flight requests, latency, throughput and failures
"""
