"""From an application's message to a stored one."""
