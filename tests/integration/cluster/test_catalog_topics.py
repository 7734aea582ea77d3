"""The topics in the catalog, with real brokers on virtual time."""

import asyncio

import pytest
from msgspec.msgpack import encode

from broker.replicated.catalog_table import read_row
from broker.replicated.catalog_topics import holders_of, key_of, reported
from dledger.catalog import Change, Outcome
from dledger.codes import RequestCode as Code
from dledger.errors import DLedgerError
from dledger.topic_facts import Facts
from tests.support.broker_groups import broker_groups
from tests.support.brokers import TestClient
from tests.support.waiting import until

pytestmark = pytest.mark.virtual_time

A, B, C = [f"broker-{letter}" for letter in "abc"]


async def ask(groups, name, request):
    client = TestClient((await groups.leader(name)).address)
    try:
        return await request(client)
    finally:
        await client.close()


async def create(groups, name, topic):
    await ask(groups, name, lambda client: client.create_topic(topic, 1))


async def delete(groups, name, topic):
    await ask(groups, name, lambda it: it.call(Code.DELETE_TOPIC_IN_BROKER, {"topic": topic}))


async def commit(groups, name, topic, group, offset=0):
    header = {"consumerGroup": group, "topic": topic, "queueId": 0, "commitOffset": offset}
    response = await ask(groups, name, lambda it: it.call(Code.UPDATE_CONSUMER_OFFSET, header))
    assert response.code == 0, response.remark


async def holders(groups, name, topic, expected):
    rows = (await groups.leader(name)).store.rows
    await until(lambda: sorted(holders_of(rows, topic).holdings) == expected)
    return holders_of(rows, topic)


async def test_the_version_of_the_holders_changes_only_with_them(tmp_path):
    async with broker_groups(tmp_path, A, B, C) as groups:
        await groups.owner()
        for name in (A, B):
            await create(groups, name, "t")
        first = await holders(groups, C, "t", [A, B])
        await commit(groups, B, "t", "g")
        rows = (await groups.leader(C)).store.rows
        await until(lambda: reported(rows, "t")[B].groups == ["g"])
        assert holders_of(rows, "t") == first

        await delete(groups, B, "t")
        await create(groups, B, "t")
        await until(lambda: holders_of(rows, "t").holdings.get(B, ()) > first.holdings[B])
        assert holders_of(rows, "t").version > first.version


async def test_a_topic_from_the_owners_outage_is_reported_afterwards(tmp_path):
    async with broker_groups(tmp_path, A, B, C) as groups:
        await groups.owner()
        await asyncio.sleep(15)
        await groups.stop(A)
        await create(groups, B, "t")
        await groups.stop(B)
        await groups.start(A, B)
        await holders(groups, C, "t", [B])


async def test_a_forgotten_member_holds_nothing(tmp_path):
    async with broker_groups(tmp_path, A, B, C) as groups:
        await groups.owner()
        for name in (B, C):
            await create(groups, name, "t")
        await holders(groups, C, "t", [B, C])
        await groups.stop(B)
        await until(lambda: is_unregistered(groups, B))
        await groups.admin.forget(B)
        await asyncio.sleep(15)
        await holders(groups, C, "t", [C])


async def is_unregistered(groups, name):
    return name not in (await groups.admin.cluster()).brokers


async def test_a_member_corrects_a_row_that_a_late_report_has_left(tmp_path):
    async with broker_groups(tmp_path, A, B) as groups:
        await groups.owner()
        await create(groups, B, "t")
        await holders(groups, A, "t", [B])
        late = {key_of("t", B): None, key_of("gone", B): encode(Facts(topic_id=9))}
        assert await (await groups.catalog(A)).change(Change(late)) is Outcome.WRITTEN
        await holders(groups, A, "t", [B])
        await holders(groups, A, "gone", [])


@pytest.mark.parametrize(
    ("key", "value"),
    [(key_of("t", B), b"\xc1"), (key_of("t", A), encode(Facts())), ("holders/t", encode({}))],
)
async def test_the_owner_refuses_an_unreadable_row_and_that_of_another_member(tmp_path, key, value):
    async with broker_groups(tmp_path, A, B) as groups:
        await groups.owner()
        with pytest.raises(DLedgerError, match="the row"):
            await (await groups.catalog(B)).change(Change({key: value}))
        assert read_row((await groups.leader(A)).store.rows, key).value is None
