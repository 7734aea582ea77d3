"""The migrations of the inbox table."""
