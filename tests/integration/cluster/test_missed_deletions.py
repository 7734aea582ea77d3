"""Deletions that a broker group misses, with real brokers on virtual time."""

import asyncio
from unittest.mock import AsyncMock

import pytest

from broker.catalog import deletion_handoff
from broker.replicated import missed_deletions, topic_groups
from broker.replicated.commands import encode_delete_topic
from dledger import AsyncAdmin
from dledger.client.config import AdminConfig
from dledger.codes import EXT_MISSED_BY
from dledger.codes import RequestCode as Code
from dledger.errors import PartlyDoneError
from dledger.model import GroupConfig
from tests.integration.cluster.test_catalog_topics import (
    A,
    B,
    C,
    ask,
    commit,
    create,
    delete,
    fill,
    may_delete,
    restart,
)
from tests.support.broker_groups import QUICK, broker_groups
from tests.support.waiting import until

pytestmark = pytest.mark.virtual_time

ACTIONS = {
    "topic": lambda admin: admin.delete_topic("t"),
    "group": lambda admin: admin.delete_group("slow"),
    "release": lambda admin: admin.retention().release("t", "slow"),
}


async def prepare(groups):
    await groups.owner()
    await groups.admin.create_group(GroupConfig(name="slow"))
    for name in groups.running:
        await fill(groups, name, "t")
        await commit(groups, name, "t", "slow")
    await asyncio.sleep(15)


async def miss(groups, name, action):
    """Delete something while a broker group is down. Return those for which it was recorded."""
    await groups.stop(name)
    await asyncio.sleep(5)
    config = AdminConfig(session=QUICK)
    async with AsyncAdmin(nameserver=groups.addresses[0], config=config) as admin:
        with pytest.raises(PartlyDoneError) as raised:
            await ACTIONS[action](admin)
    assert ("when it returns" in str(raised.value)) == bool(raised.value.recorded)
    return raised.value.recorded


async def handed_off(groups, name):
    rows = (await groups.leader(name)).store.rows
    await until(lambda: not missed_deletions.read_all(rows))


async def has(groups, name, action):
    store = (await groups.leader(name)).store
    if action == "topic":
        return store.topic("t") is not None
    is_awaited = "slow" in topic_groups.groups_of(store.rows, "t")
    return is_awaited or (action == "group" and store.group("slow") is not None)


async def send(groups, name, **options):
    response = await ask(groups, name, lambda it: it.send("t", b"y", queue_id=0, **options))
    assert response.code == 0, response.remark


@pytest.mark.parametrize("action", ACTIONS)
@pytest.mark.parametrize(("down", "recorder"), [(A, B), (B, A)], ids=["owner", "member"])
async def test_a_broker_group_gets_a_deletion_when_it_returns(tmp_path, down, recorder, action):
    async with broker_groups(tmp_path, A, B, C) as groups:
        await prepare(groups)
        assert await miss(groups, down, action) == (down,)
        await restart(groups, recorder)
        await groups.start(down)
        await handed_off(groups, recorder)
        await asyncio.sleep(30)
        assert [name for name in (A, B, C) if await has(groups, name, action)] == []
        if action == "topic":
            assert "t" not in await groups.admin.topics()
        else:
            assert await may_delete(groups, C, "t")


@pytest.mark.parametrize("action", ACTIONS)
async def test_what_was_used_after_the_deletion_stays(tmp_path, action, caplog):
    async with broker_groups(tmp_path, A, B) as groups:
        await prepare(groups)
        await miss(groups, B, action)
        await groups.stop(A)
        await groups.start(B)
        await send(groups, B)
        await commit(groups, B, "t", "slow", 2)
        await groups.start(A)
        await handed_off(groups, A)
        assert await has(groups, B, action)
        assert "a missed deletion was not applied" in caplog.text


async def test_the_senders_clock_cannot_backdate_later_messages(tmp_path, monkeypatch):
    async with broker_groups(tmp_path, A, B) as groups:
        await prepare(groups)
        context = (await groups.leader(A))._services.context
        ahead = AsyncMock(wraps=context.clock)
        ahead.monotonic, wall_ms = context.clock.monotonic, context.clock.wall_ms
        ahead.wall_ms = lambda: wall_ms() + 3_600_000
        monkeypatch.setattr(context, "clock", ahead)
        await miss(groups, B, "topic")
        with monkeypatch.context() as patch:
            patch.setattr(deletion_handoff.DeletionHandoff, "_send", AsyncMock(return_value=False))
            await groups.start(B)
            await send(groups, B)
        await handed_off(groups, A)
        assert await has(groups, B, "topic")


@pytest.mark.parametrize("change", ["created again", "protected", "delayed"])
async def test_a_topic_that_has_changed_there_stays(tmp_path, change):
    async with broker_groups(tmp_path, A, B) as groups:
        await prepare(groups)
        await miss(groups, B, "topic")
        await groups.stop(A)
        await groups.start(B)
        if change == "created again":
            await delete(groups, B, "t")
            await create(groups, B, "t", force=True)
        elif change == "protected":
            await create(groups, B, "t", "+protected=true")
        else:
            await send(groups, B, properties={"TIMER_DELAY_SEC": "3600"})
        await groups.start(A)
        await handed_off(groups, A)
        assert await has(groups, B, "topic")


@pytest.mark.parametrize("action", ACTIONS)
async def test_what_exists_again_is_not_deleted_later(tmp_path, action):
    async with broker_groups(tmp_path, A, B) as groups:
        await prepare(groups)
        await miss(groups, B, action)
        await groups.admin.create_group(GroupConfig(name="slow"))
        await create(groups, A, "t", force=True)
        await commit(groups, A, "t", "slow")
        await handed_off(groups, A)
        await groups.start(B)
        await asyncio.sleep(15)
        assert await has(groups, B, action)


async def test_a_send_that_overtakes_a_late_deletion_keeps_the_topic(tmp_path):
    async with broker_groups(tmp_path, A) as groups:
        await fill(groups, A, "t")
        await send(groups, A)
        submit = (await groups.leader(A)).raft.submit
        assert not await submit(encode_delete_topic("t", 1, if_end=1))
        assert await submit(encode_delete_topic("t", 1, if_end=2))


async def test_the_record_ends_with_a_forgotten_broker_group(tmp_path):
    async with broker_groups(tmp_path, A, B) as groups:
        await prepare(groups)
        await miss(groups, B, "topic")
        await groups.admin.forget(B)
        await handed_off(groups, A)


async def test_a_deletion_beyond_the_limit_is_not_promised(tmp_path, monkeypatch):
    monkeypatch.setattr(missed_deletions, "COUNT_MAX", 1)
    async with broker_groups(tmp_path, A, B, C) as groups:
        await prepare(groups)
        await groups.stop(C)
        assert await miss(groups, B, "topic") == (B,)


async def test_a_command_says_that_its_deletion_was_recorded(tmp_path):
    async with broker_groups(tmp_path, A, B) as groups:
        await prepare(groups)
        await groups.stop(B)
        await groups.admin.find_unavailable()
        await groups.admin.delete_topic("t")
        assert "when it returns" in groups.admin.unavailable[B]
        await groups.start(B)
        await handed_off(groups, A)
        assert not await has(groups, B, "topic")


@pytest.mark.parametrize("name", ["a/b", "\N{SNOWMAN}", "g" * 256])
async def test_an_impossible_name_is_not_recorded(tmp_path, name):
    async with broker_groups(tmp_path, A, B) as groups:
        await groups.owner()
        header = {"groupName": name, EXT_MISSED_BY: B}
        response = await ask(groups, A, lambda it: it.call(Code.DELETE_SUBSCRIPTION_GROUP, header))
        assert not response.ext.get(EXT_MISSED_BY)
        await fill(groups, A, "t")
