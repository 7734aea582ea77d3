"""Exchanges of task queues: their bindings, and the routing of messages to bound queues."""
