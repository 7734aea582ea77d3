"""Tests for locks by key."""

import weakref

from broker.scheduling.keyed_locks import KeyedLocks


async def test_a_lock_is_shared_while_it_is_held_and_dropped_afterwards():
    locks = KeyedLocks()
    async with locks["a"]:
        assert locks["a"].locked()
        assert not locks["b"].locked()
        held = weakref.ref(locks["a"])
    assert held() is None
