"""Fixtures for the broker's integration tests."""

import pytest

from broker.cluster import raft_setup
from broker.delays import upkeep
from broker.replicated.feature_levels import Level


@pytest.fixture
def older_release(monkeypatch):
    """Keep new broker groups at the last level that stores delayed messages in the state."""
    node = raft_setup.RaftNode
    level = Level.TOPIC_POLICIES
    monkeypatch.setattr(raft_setup, "RaftNode", lambda **more: node(**{**more, "level": level}))
    monkeypatch.setattr(upkeep, "CHECK_S", 0.05)
    return level
