"""The replicated state in LMDB, derived from applied log entries, and its snapshots."""
