"""Reads of stored messages, with their ages and the offsets that clients see."""
