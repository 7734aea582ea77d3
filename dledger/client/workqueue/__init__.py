"""Work queues, on which the Celery transport and the Taskiq broker are built.

A work queue is a topic and a consumer group of the same name. `client` declares, measures and
purges queues and sends to them. `receiver` makes the requests of one queue's worker, `fetcher`
shares a worker's prefetch limit among its queues, and `leases` holds messages while tasks run.
"""
