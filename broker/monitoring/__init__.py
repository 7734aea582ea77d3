"""Metrics, health checks and diagnostic requests."""
