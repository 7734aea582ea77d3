"""The asyncio push, pull and simple consumers, with rebalancing, offsets and filters."""
