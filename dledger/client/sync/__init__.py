"""Blocking clients, each of which runs an asyncio client on a background thread."""
