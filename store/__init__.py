"""A replica's on-disk storage: the CommitLog and the LMDB state."""
