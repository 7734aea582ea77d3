"""A replica's place in the cluster: cluster plan, Raft setup, leadership and registration."""
