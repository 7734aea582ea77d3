"""Requests and reports about teams. `broker.capacity.team_usage` enforces their quotas."""
