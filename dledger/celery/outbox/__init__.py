"""Celery tasks that are sent if and only if a database transaction commits.

`django` and `sqlalchemy` each have an `OutboxCelery`, which replaces `celery.Celery`. It writes the
tasks of a transaction to the outbox table, from which an ordinary relay sends them.

`app` decides which tasks belong to a transaction. `rendering` makes the message that the transport
would have sent, and `declarations` creates the queues and bindings that it is sent to.
"""
