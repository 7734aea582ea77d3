"""Compatibility import path for `ReplayTarget`. New code imports it from `dledger`."""

from dledger.client.admin.dead_letters import ReplayTarget

__all__ = ["ReplayTarget"]
