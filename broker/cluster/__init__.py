"""A replica's role in the cluster: plan, Raft setup, leadership and registration."""
