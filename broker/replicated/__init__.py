"""The replicated state machine: log commands and the tables that they change.

Everything applied here is deterministic and identical on all replicas. Each feature has modules for
its commands and rows, such as `queue_locks`, `pop_table` and `transaction_table`. The handlers that
propose the commands are in the feature's own package.
"""
