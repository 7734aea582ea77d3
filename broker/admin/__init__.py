"""Handlers for administrative requests: users, settings and replicas."""
