"""Mutation testing: small code changes that the tests or the simulation must detect."""
