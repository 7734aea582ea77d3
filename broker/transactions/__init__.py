"""Transactional messages: storing half messages, commit and rollback, and check-backs."""
