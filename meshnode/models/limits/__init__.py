"""Mesh-wide limits on requests, tokens, concurrency and spending.

middleware         reserves quota before each request and reports its usage
admission          sizes a request's reservation, and waits for its quota
output_sizing      output limits at which requests fit into a budget together; `output_limit` applies them
lowered_requests   sends a lowered request again if it is refused, or cut short (`cut_responses`)
abandoned_requests paid requests finish after their caller is gone
service            admits or queues requests, and leases quota from the replicated ledger
shares             this node's quota leases (no I/O), with their state in `leases`
caller_queues      callers take turns while they wait for quota
turns              fair ordering of long-waiting requests across nodes
request_profile    the cost-related properties of a request
token_estimator    expected token counts
reservations       budget reservations, and slow start for requests of unbounded cost
set_limit          commits a limit; `remove_limit` removes a manual one
configured_limits  commits the limits in the configuration
learned_limits     rate limits learned from response headers
accounts           limit scopes, parsing and formatting
budget_refusals    which budget paused a run, and whether it has room again
lost_leases        the part of a budget that unresponsive nodes hold
budget_delays      reports that a budget delays requests
budget_calendar    the current budget day and month, which `mesh_calendar` takes from peers' clocks
prices             request costs, from the rates in `price_list`
spend_records      spending history, stored by `spend_database`
spend_rollup       turns old hourly records into monthly ones
spend_replication  copies of the history on other nodes, and mesh-wide totals
spend_checkpoint   recovers budget leases after a crash
"""
