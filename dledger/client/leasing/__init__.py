"""Leasing of single messages, under simple and lite consumers and the Celery and Taskiq workers.

`pop_requests` has the requests that begin, change and end a lease, which `ack_batcher` and
`change_batcher` combine. `receiver` finds the broker groups of a consumer group's topics, and pops
from one of them. `polling` receives when a caller asks, through `shared_pops` and `waiting_pops`.
`fetcher` receives continuously within a prefetch limit, and `leases` renews the leases while the
messages are processed. `capacity` finds that limit for a worker that does not state it.
"""
