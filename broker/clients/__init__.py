"""The clients of producer and consumer groups, and what is shared out among them."""
