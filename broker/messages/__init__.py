"""Rules for delayed, transactional, prioritized and dead-lettered messages. No I/O."""
