"""Requests and reports about teams. `broker.runtime.team_usage` enforces their quotas."""
