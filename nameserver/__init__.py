"""The nameserver: the route table and the server that exposes it."""
