"""A replica's data directory: opening it, taking and installing snapshots, and retention."""
