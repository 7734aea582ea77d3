"""A replica serves no consumer whose offset is from a later state than its own."""

import pytest

from dledger.codes import ResponseCode
from tests.support.brokers import TestClient, broker_group, serving_leader

pytestmark = pytest.mark.virtual_time


async def test_a_leader_refuses_a_pull_with_an_epoch_that_it_has_not_issued(tmp_path):
    async with broker_group(tmp_path, 1) as brokers:
        client = TestClient((await serving_leader(brokers)).address)
        await client.create_topic("t", 1)
        await client.send("t", b"lost in a forced switch")
        refused = await client.pull("t", offset_epoch=1)
        assert (refused.code, refused.body) == (ResponseCode.SYSTEM_BUSY, b"")
        assert "from a later state" in refused.remark
        assert (await client.pull("t", offset_epoch=0)).code == 0
        await client.close()
