"""Taking messages for a time without owning their queue."""
