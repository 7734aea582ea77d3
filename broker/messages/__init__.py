"""Pure rules for delayed, transactional, prioritized and dead-lettered messages."""
