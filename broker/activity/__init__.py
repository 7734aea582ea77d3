"""The recent traffic of one replica, for metrics and diagnostics."""
