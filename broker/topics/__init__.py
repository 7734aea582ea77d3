"""Creating, changing, deleting and describing topics and consumer groups."""
