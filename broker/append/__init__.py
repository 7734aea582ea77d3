"""The leader's write path: validation, deduplication and batching into Raft entries."""
