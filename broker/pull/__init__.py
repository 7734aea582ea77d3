"""Stored messages for those who ask by queue, time, key or id; and those who wait."""
