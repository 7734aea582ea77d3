"""Tests for deduplication by message id."""

import asyncio
import random

import pytest

from broker.append.deduplication import MessageId, MessageIdDeduplicator
from dledger.errors import CommitTimeoutError, NotLeaderError
from dledger.message import encode_properties, encode_stored

TOPIC = 3


class Store:
    """Fake of the applied state: the key index and the stored messages."""

    def __init__(self):
        self.keys = {}

    def put(self, key):
        self.keys[key] = len(self.keys) * 1000 + 1

    def find_recent(self, topic_id, key):
        assert topic_id == TOPIC
        return [self.keys[key]] if key in self.keys else []

    def view(self, physical_offset):
        [key] = [key for key, at in self.keys.items() if at == physical_offset]
        return memoryview(
            encode_stored(
                topic=b"t",
                queue_id=0,
                flag=0,
                queue_offset=physical_offset // 1000,
                physical_offset=physical_offset,
                sys_flag=0,
                born_timestamp_ms=0,
                born_host=bytes(8),
                store_timestamp_ms=0,
                store_host=bytes(8),
                reconsume_times=0,
                prepared_transaction_offset=0,
                body=b"",
                properties=encode_properties({"UNIQ_KEY": key}),
            )
        )


def official(process, number):
    return f"01{process:016X}{number:016X}"


def known(key):
    return MessageId("t", key, TOPIC)


async def outcomes(calls):
    for _ in range(3):
        await asyncio.sleep(0)
    return calls


@pytest.mark.parametrize("seed", range(30))
def test_each_id_is_stored_once_in_any_arrival_order(seed):
    chance = random.Random(seed)

    async def run():
        store = Store()
        ids = MessageIdDeduplicator(store, store, None)
        under_way = {}
        told = []
        for _ in range(300):
            dice = chance.random()
            if dice < 0.6:
                key = official(chance.randrange(4), chance.randrange(60))
                seen = key in store.keys or key in under_way
                deduplicate = ids.deduplicate(
                    known(key), lambda *outcome, key=key: told.append(key)
                )
                assert deduplicate == seen, f"seed {seed}"
                if not deduplicate:
                    under_way[key] = ids.begin(known(key))
            elif dice < 0.95 and under_way:
                key = chance.choice(sorted(under_way))
                attempt = under_way.pop(key)
                if chance.random() < 0.8:
                    store.put(key)
                    ids.end(attempt, 0, [0], None)
                else:  # definitely not stored, so a retry is allowed
                    ids.end(attempt, -1, [], NotLeaderError())
            elif not under_way:  # new term: earlier attempts are applied or lost
                ids.begin_term()
        await outcomes(told)

    asyncio.run(run())


def test_a_duplicate_gets_the_outcome_of_the_first_attempt():
    async def run():
        store = Store()
        ids = MessageIdDeduplicator(store, store, None)
        calls = []

        def callback(*outcome):
            calls.append(outcome)

        message_id = known(official(1, 1))
        assert not ids.deduplicate(message_id, callback)
        attempt = ids.begin(message_id)
        assert ids.deduplicate(message_id, callback)
        ids.end(attempt, 7, [5], None)
        assert calls == [(7, [5], None)]
        store.put(message_id.unique_key)
        assert ids.deduplicate(message_id, callback)
        assert (await outcomes(calls))[1:] == [(0, [1], None)]

    asyncio.run(run())


def test_nothing_is_stored_while_an_attempt_may_still_be_applied(monkeypatch):
    monkeypatch.setattr("broker.append.deduplication.RECHECK_S", 0)

    async def run():
        store = Store()
        ids = MessageIdDeduplicator(store, store, None)
        calls = []
        message_id = known(official(1, 1))
        assert not ids.deduplicate(message_id, None)
        ids.end(ids.begin(message_id), -1, [], CommitTimeoutError("slow"))
        assert ids.deduplicate(message_id, lambda *outcome: calls.append(outcome))
        await asyncio.sleep(0.01)
        [(first, _, error)] = calls
        assert (first, error.definite) == (-1, False)
        ids.applied()  # a later entry is applied, so this attempt was lost
        assert not ids.deduplicate(message_id, None)

    asyncio.run(run())
