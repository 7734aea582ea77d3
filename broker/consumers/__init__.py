"""The members of consumer groups and their filters, as one replica knows them."""
