"""Workloads: the client operations of a run, and the recording of their history."""
