"""The CommitLog: segment files, group commit and crash recovery.

A write is acknowledged once a majority of replicas has synced it to these files (`group_commit`).
With `flush = "async"`, a replica confirms before the sync. The LMDB state is derived from the log
and is not synced before an acknowledgement.
"""
