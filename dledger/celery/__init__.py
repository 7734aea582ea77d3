"""The kombu transport for Celery: `broker_url = "dledger://host:9876"`.

See docs/how-to/celery.md for its use.

An entry point registers the URL scheme when kombu is imported (`registration`), so no other setup
is needed.

`transport` and `channel` implement kombu's interfaces on `dledger.client.workqueue`. `routing`,
`options` and `payload` convert names, settings and messages without I/O. `cluster_client` runs the
event loop on which `shared_queues` and `mailboxes` receive messages, and `prefetch` and `inbox`
pass them to kombu's thread. `follow_ups` keeps a task unacknowledged if its sends fail. `outbox`
writes tasks to a database instead of sending them. `dead_letters` fails dead-lettered tasks.
"""

from __future__ import annotations

# Applications that use kombu without Celery import this package to register the URL scheme.
from dledger.celery import registration as registration
lazy from dledger.celery.transport import Transport

__all__ = ["Transport"]
