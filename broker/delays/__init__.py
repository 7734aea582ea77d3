"""Delayed messages: admission, delivery and recall.

A delayed message is appended to the log in an unreadable system topic (`TIMER_TOPIC` or
`SCHEDULE_TOPIC`). Applying it stores it in the `timers` table (`store/state/timer_table.py`), keyed
by the time at which the leader will deliver it. The table holds the whole message, because
retention may delete the log segment first.
"""
