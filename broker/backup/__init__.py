"""Backup of a broker group's data, and its restoration into a new broker group."""
