"""Cluster health checks and explanations of stuck messages, for the CLI and the console."""
