"""Pop consumption: consumers lease individual messages instead of owning queues."""
