"""Tests that the broker discards an offset commit that a reset has made stale."""

import pytest

from dledger.codes import EXT_ONLY, ONLY_HIGHER, RequestCode
from tests.support.brokers import single_broker

pytestmark = pytest.mark.virtual_time


async def test_following_a_reset_does_not_revive_a_stale_commit(tmp_path, monkeypatch):
    async with single_broker(tmp_path) as (broker, client):
        await client.create_topic("t", queues=1)
        reset = {"group": "g", "topic": "t", "timestamp": "0", "isForce": "true"}
        assert (await client.call(RequestCode.INVOKE_BROKER_TO_RESET_OFFSET, reset)).code == 0
        handle = broker._dispatcher.handle

        def behind_an_old_commit(connection, command):
            broker._services.commits.add("g", "t", 0, 100)  # accepted while the reset replicated
            handle(connection, command)

        monkeypatch.setattr(broker._dispatcher, "handle", behind_an_old_commit)
        commit = {"consumerGroup": "g", "topic": "t", "queueId": 0, "commitOffset": 0}
        answer = await client.call(
            RequestCode.UPDATE_CONSUMER_OFFSET, commit | {EXT_ONLY: ONLY_HIGHER}
        )
        assert answer.code == 0
        assert broker.store.consumer_offset("g", "t", 0) == 0
