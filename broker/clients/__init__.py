"""Client membership: heartbeats, queue assignment, queue locks and requests to clients."""
