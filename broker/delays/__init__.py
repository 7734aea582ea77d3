"""Delayed messages: admission, delivery and recall.

A delayed message is appended to the log in an unreadable system topic (`TIMER_TOPIC` or
`SCHEDULE_TOPIC`). Applying it adds a row to the `timers` table (`store/state/timer_table.py`),
keyed by the time at which the leader will deliver it. The row refers to the message in the log, and
compaction moves the message out of a segment before retention deletes it.
"""
