"""Two sites in network namespaces: send latency with standbys, and switches under load."""
