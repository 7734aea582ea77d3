"""The broker: a replica's state machine, request handlers and background services."""
