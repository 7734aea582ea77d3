"""Tests that the reports on lite topics show each team only its own, and of their metrics."""

import json

import pytest

from dledger.codes import RequestCode as Code
from dledger.remoting.bodies.lite import SubscriptionChange, encode_subscription_changes
from tests.support.handler_permissions import every_answer
from tests.support.isolation import done, two_teams, walk_requests
from tests.support.metrics import scrape

pytestmark = pytest.mark.virtual_time


async def subscribe(client, topic, group, *names):
    change = SubscriptionChange(
        action="PARTIAL_ADD",
        client_id="hidden-client",
        group=group,
        topic=topic,
        lite_topics=list(names),
    )
    await done(client, Code.LITE_SUBSCRIPTION_CTL, {}, encode_subscription_changes(change))


async def create_parent(client, name):
    fields = {"topic": name, "readQueueNums": 1, "writeQueueNums": 1, "perm": 6}
    await done(client, Code.UPDATE_AND_CREATE_TOPIC, {**fields, "attributes": "+message.type=LITE"})
    assert (await client.send(name, b"x", properties={"__LITE_TOPIC": "a"})).code == 0


async def test_no_lite_request_reaches_another_team(tmp_path):
    first, last = Code.POP_LITE_MESSAGE, Code.TRIGGER_LITE_DISPATCH
    handlers = {
        code: method
        for code, method in every_answer().items()
        if first <= code <= last or "_LITE_" in code.name
    }
    assert len(handlers) == 13
    async with two_teams(tmp_path) as teams:
        for name in ("orders", "bills"):
            await done(teams.root, Code.DELETE_TOPIC_IN_BROKER, {"topic": name})
            await create_parent(teams.root, name)
        await create_parent(teams.root, "orders-lite")
        # An administrator has let each team's group consume a parent of the other team.
        await subscribe(teams.root, "bills", "shop-night", "a")
        await subscribe(teams.root, "orders-lite", "bills-g", "a")
        await subscribe(teams.ann, "orders", "shop", "a")
        assert await walk_requests(teams, handlers) == []
        own = await done(teams.ben, Code.LIST_LITE_TOPICS, {"topic": "bills"})
        assert json.loads(own.body)["total"] == 1
        for fields in ({}, {"topic": "bills"}):
            own = await done(teams.ben, Code.FIND_LITE_TOPIC, {"liteTopic": "a", **fields})
            assert [each["parent"] for each in json.loads(own.body)] == ["bills"]
            assert b"shop-night" not in own.body


async def test_metrics_count_lite_topics_and_subscriptions_by_parent(tmp_path):
    async with two_teams(tmp_path, metrics_port=0) as teams:
        await create_parent(teams.root, "chats")
        await subscribe(teams.root, "chats", "shop", "a", "b")
        found = await scrape(teams.broker.metrics_port)
    labels = (("topic", "chats"),)
    assert {key: value for key, value in found.items() if "_lite_" in key[0]} == {
        ("dledger_lite_topics", labels): 1,
        ("dledger_lite_subscriptions", labels): 2,
    }
