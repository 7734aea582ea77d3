"""Deletions that a broker group misses, with real brokers on virtual time."""

import asyncio
from unittest.mock import AsyncMock

import pytest

from broker.catalog import deletion_handoff
from broker.catalog.late_deletions import LateDeletionHandlers
from broker.replicated import missed_deletions, topic_groups
from broker.replicated.commands import encode_delete_topic
from dledger import AsyncAdmin, AsyncSimpleConsumer
from dledger.client.admin.deletions import find_copies
from dledger.client.config import AdminConfig
from dledger.client.workqueue import WorkQueueClient
from dledger.codes import EXT_MISSED_BY
from dledger.codes import RequestCode as Code
from dledger.errors import PartlyDoneError
from dledger.model import GroupConfig
from tests.integration.cluster.test_catalog_topics import (
    KEPT,
    A,
    B,
    C,
    ask,
    commit,
    create,
    delete,
    fill,
    is_unregistered,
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


async def declined(groups, name):
    """Wait until `doctor` would report a declined deletion."""

    async def is_reported():
        found = await ask(groups, name, lambda it: it.call(Code.GET_FINDINGS, {}))
        return b"has declined a deletion" in bytes(found.body)

    await until(is_reported)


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
async def test_what_was_used_after_the_deletion_stays(tmp_path, action):
    async with broker_groups(tmp_path, A, B) as groups:
        await prepare(groups)
        await miss(groups, B, action)
        await groups.stop(A)
        await groups.start(B)
        await send(groups, B)
        await commit(groups, B, "t", "slow", 2)
        await groups.start(A)
        await declined(groups, A)
        await asyncio.sleep(30)
        assert await has(groups, B, action)
        await groups.admin.find_unavailable()
        await ACTIONS[action](groups.admin)
        await handed_off(groups, A)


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
            patch.setattr(deletion_handoff.DeletionHandoff, "_send", AsyncMock(return_value=None))
            await groups.start(B)
            await send(groups, B)
        await declined(groups, A)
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
        await (handed_off if change == "created again" else declined)(groups, A)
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


async def store_of(groups, name):
    return (await groups.leader(name)).store


async def swap(groups):
    """Let B return while the recorder A is down, as in maintenance of one after the other."""
    await groups.stop(A)
    await groups.start(B)
    await groups.leader(B)
    await asyncio.sleep(5)
    await groups.admin.find_unavailable()


async def finish(groups):
    await groups.start(A)
    await declined(groups, A)
    await asyncio.sleep(15)


def consumer(groups, **options):
    address = groups.addresses[0]
    return AsyncSimpleConsumer("slow", subscriptions={"t": "*"}, nameserver=address, **options)


async def drain(groups, count=100, **options):
    bodies = []
    async with consumer(groups, **options) as member:
        for _ in range(10):
            if len(bodies) < count:
                for message in await member.receive(1, wait_s=2):
                    bodies.append(message.body)
                    await member.ack(message)
    return bodies


# --- use after the return ----------------------------------------------------------------------


@pytest.mark.parametrize("action", ["group", "release"])
async def test_a_group_that_subscribed_again_and_works_off_its_backlog_stays(tmp_path, action):
    async with broker_groups(tmp_path, A, B) as groups:
        await prepare(groups)
        await miss(groups, B, action)
        await swap(groups)
        assert await drain(groups, 1) == [b"x"]
        await send(groups, B)  # acknowledged, and kept for a group that has just run
        await commit(groups, B, "t", "quick", 2)
        await finish(groups)
        is_deletable = await may_delete(groups, B, "t")
        stays = await has(groups, B, action)
        assert b"y" in await drain(groups, consume_from="latest")
        assert stays, f"retention may delete: {is_deletable}"


async def test_a_group_that_was_created_again_there_stays(tmp_path):
    async with broker_groups(tmp_path, A, B) as groups:
        await prepare(groups)
        await miss(groups, B, "group")
        await swap(groups)
        await groups.admin.create_group(GroupConfig(name="slow", retry_max=3))
        await groups.admin.reset_offsets("slow", "t", "earliest")
        await finish(groups)
        assert await has(groups, B, "group")


async def test_a_topic_that_was_declared_again_there_stays(tmp_path):
    async with broker_groups(tmp_path, A, B) as groups:
        await prepare(groups)
        await miss(groups, B, "topic")
        await swap(groups)
        await groups.admin.create_topic("t", queue_count=2)
        await finish(groups)
        assert await has(groups, B, "topic")


async def test_a_dead_letter_that_was_replayed_after_the_deletion_stays(tmp_path):
    async with broker_groups(tmp_path, A, B) as groups:
        await prepare(groups)
        await groups.admin.find_unavailable()
        async with consumer(groups) as member:
            for _ in range(4):
                for message in await member.receive(wait_s=2):
                    await member.reject(message, "bad")
        await miss(groups, B, "group")
        await swap(groups)
        assert await groups.admin.dead_letters().replay_all("slow") == 1
        store = await store_of(groups, B)
        assert store.queue_bounds(store.topic("%RETRY%slow").topic_id, 0)[1] > 0
        await finish(groups)
        assert store.topic("%RETRY%slow") is not None


async def test_a_clock_that_is_corrected_after_the_return_loses_no_message(tmp_path, monkeypatch):
    """The host boots with a clock that is ten minutes slow, and NTP then steps it."""
    async with broker_groups(tmp_path, A, B) as groups:
        await prepare(groups)
        await miss(groups, B, "topic")
        await swap(groups)
        clock = (await groups.leader(B))._services.context.clock
        wall_ms = type(clock).wall_ms
        with monkeypatch.context() as patch:
            patch.setattr(type(clock), "wall_ms", lambda self: wall_ms(self) - 600_000)
            await send(groups, B)
        await finish(groups)
        assert await has(groups, B, "topic")


async def test_a_half_message_that_overtakes_a_late_deletion_keeps_the_topic(tmp_path, monkeypatch):
    async with broker_groups(tmp_path, A, B, replicas=3) as groups:
        await prepare(groups)
        await miss(groups, B, "topic")
        await swap(groups)
        half = {"TRAN_MSG": "true", "PGROUP": "p", "UNIQ_KEY": "AB" * 16}
        await create(groups, B, "other", force=True)  # its half message creates the half topic
        await ask(groups, B, lambda it: it.send("other", b"y", queue_id=0, properties=half))
        leader, delete, sends = await groups.leader(B), LateDeletionHandlers._delete, []

        async def delete_during_a_send(self, late):
            async def is_pinned(_name):  # a request to a nameserver, during which a send arrives
                sends.append(asyncio.create_task(send(groups, B, properties=half)))
                while not (leader.raft.pending_bytes or sends[0].done()):
                    await asyncio.sleep(0.00001)
                return False

            self._is_pinned = is_pinned
            return await delete(self, late)

        monkeypatch.setattr(LateDeletionHandlers, "_delete", delete_during_a_send)
        await finish(groups)
        await sends[0]
        assert await has(groups, B, "topic")


# --- adoption ------------------------------------ ---------------------------------------------


@pytest.mark.parametrize("action", ["group", "release"])
@pytest.mark.parametrize("down", [A, B])
async def test_a_deleted_group_does_not_return_when_the_other_is_forgotten(tmp_path, action, down):
    other = A if down == B else B
    async with broker_groups(tmp_path, A, B) as groups:
        await prepare(groups)
        assert await miss(groups, down, action) == (down,)
        await asyncio.sleep(30)
        await until(lambda: is_unregistered(groups, down))
        await groups.admin.forget(down)
        await handed_off(groups, other)
        await asyncio.sleep(60)
        assert topic_groups.groups_of((await store_of(groups, other)).rows, "t").keys() == {"quick"}
        assert await may_delete(groups, other, "t")


@pytest.mark.parametrize("has_outage", [False, True])
async def test_a_deleted_group_leaves_no_offsets(tmp_path, has_outage):
    async with broker_groups(tmp_path, A, B) as groups:
        await prepare(groups)
        for name in (A, B):
            await commit(groups, name, "t", "slow", 1)
        if has_outage:
            await miss(groups, B, "group")
            await asyncio.sleep(30)
            await groups.start(B)
            await handed_off(groups, A)
        else:
            await groups.admin.delete_group("slow")
        await asyncio.sleep(60)
        offsets = {it: (await store_of(groups, it)).consumer_offsets("slow", "") for it in (A, B)}
        assert (await drain(groups, consume_from="latest"), offsets) == ([], {A: {}, B: {}})


@pytest.mark.parametrize("pause_s", [30, 30.5, 31, 31.5])
async def test_a_deleted_dead_letter_topic_does_not_return(tmp_path, pause_s):
    topic = "%DLQ%slow"
    async with broker_groups(tmp_path, A, B, C) as groups:
        await prepare(groups)
        for name in (A, B, C):
            await fill(groups, name, topic)
        await asyncio.sleep(15)
        await groups.stop(B)
        await groups.admin.find_unavailable()
        await groups.admin.delete_topic(topic)
        assert "when it returns" in groups.admin.unavailable[B]
        await asyncio.sleep(pause_s)
        await groups.start(B)
        await handed_off(groups, A)
        await asyncio.sleep(30)
        assert [it for it in (A, B, C) if (await store_of(groups, it)).topic(topic)] == []


async def test_a_second_leader_since_the_deletion_declines_it(tmp_path):
    async with broker_groups(tmp_path, A, B) as groups:
        await prepare(groups)
        await miss(groups, B, "group")
        await swap(groups)
        assert await drain(groups, 1) == [b"x"]
        await restart(groups, B)
        await finish(groups)
        assert await has(groups, B, "group")


@pytest.mark.parametrize("code", [Code.DELETE_SUBSCRIPTION_GROUP, Code.DELETE_QUEUE])
async def test_a_topic_created_during_a_deletion_does_not_keep_the_group(tmp_path, code):
    async with broker_groups(tmp_path, A, B) as groups:
        await groups.owner()
        await fill(groups, A, "t")
        await commit(groups, A, "t", "slow")
        await asyncio.sleep(15)
        client = WorkQueueClient({"nameserver": groups.addresses[0]}, "tasks")
        session = client.session if code == Code.DELETE_QUEUE else client.admin._session
        call_leader, deleted_in_b = session.call_leader, asyncio.Event()

        async def slow_in_a(name, request, *arguments, **options):
            if (name, request) == (A, code):
                await deleted_in_b.wait()
                await create(groups, B, "t", KEPT)
                assert await has(groups, B, "release")
            response = await call_leader(name, request, *arguments, **options)
            if request == code:
                deleted_in_b.set()
            return response

        session.call_leader = slow_in_a
        await client.start()
        try:
            delete = client.delete if code == Code.DELETE_QUEUE else client.admin.delete_group
            await delete("slow")
        finally:
            await client.close()
        assert not await has(groups, B, "release")


@pytest.mark.parametrize("if_empty", [False, True])
async def test_a_queue_that_is_declared_during_its_deletion_keeps_its_task(
    tmp_path, monkeypatch, if_empty
):
    async def after_a_declaration(progress):
        await create(groups, A, "t", KEPT)
        await commit(groups, A, "t", "t")
        await send(groups, A)
        return await find_copies(progress)

    monkeypatch.setattr("dledger.client.workqueue.find_copies", after_a_declaration)
    async with broker_groups(tmp_path, A, B) as groups:
        await groups.owner()
        await create(groups, A, "t", KEPT)
        client = WorkQueueClient({"nameserver": groups.addresses[0]}, "tasks")
        await client.start()
        try:
            assert await client.delete("t", if_empty=if_empty)
        finally:
            await client.close()
        store = (await groups.leader(A)).store
        assert store.queue_bounds(store.topic("t").topic_id, 0) == (0, 1)
        assert store.consumer_offset("t", "t", 0) == 0
