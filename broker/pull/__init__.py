"""Handlers that read stored messages: pulls, long polling and lookups by key or ID."""
