"""From stored messages to an application: groups, queues, offsets, filters."""
