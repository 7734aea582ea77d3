"""A transactional outbox: messages that are sent if and only if a database transaction commits.

The application writes a message to a table, with `dledger.outbox.sqlalchemy` or
`dledger.outbox.django`. A `Relay` sends the rows, each with its own deduplication id, and deletes
them.
"""

from dledger.outbox.relay import AsyncRelay, Relay
from dledger.outbox.rows import AsyncOutboxStore, OutboxStore

__all__ = ["AsyncOutboxStore", "AsyncRelay", "OutboxStore", "Relay"]
