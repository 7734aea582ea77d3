"""A client's session with the cluster: connections, routes, leader discovery and heartbeats."""
