"""Reads the responses of model servers, in each vendor's format.

stream           streamed bodies and their filters; `stream_timer` limits the wait
status           whether a status 200 response is complete, truncated or failed
token_usage      billable usage, as the types of `usage_types`
upstream_errors  an error's message, retry delay and stated quotas
verdicts         attributes each failure to the request, the endpoint or the account
error_messages   user-facing messages for these errors
"""
