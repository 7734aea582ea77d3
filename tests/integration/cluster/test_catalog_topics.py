"""The topics in the catalog, with real brokers on virtual time."""

import asyncio
import shutil
from collections import Counter
from unittest.mock import AsyncMock

import pytest
from msgspec.msgpack import encode
from msgspec.structs import replace

from broker import other_groups
from broker.catalog import directory, reporter
from broker.replicated import catalog_commands, topic_groups
from broker.replicated.catalog_table import read_row
from broker.replicated.catalog_topics import key_of, reported
from broker.replicated.commands import encode_entry
from dledger.catalog import NO_VERSION, Change, Outcome, Page, Row, Status
from dledger.codes import RequestCode as Code
from dledger.errors import DLedgerError, NotLeaderError
from dledger.message.binding_rules import BindingRule
from dledger.model import TopicConfig
from dledger.remoting.admin_headers import topic_header
from dledger.remoting.bodies.catalog import FactsMessage, Response
from dledger.remoting.bodies.migration import encode_body
from dledger.remoting.client import RemotingClient
from dledger.remoting.headers import to_ext
from dledger.topic_facts import Facts, Settings
from tests.support.broker_groups import broker_groups
from tests.support.brokers import TestClient
from tests.support.rounds import as_earlier_release
from tests.support.waiting import until

pytestmark = pytest.mark.virtual_time

A, B, C = [f"broker-{letter}" for letter in "abc"]
KEPT = "+keep.until.consumed=true"


async def ask(groups, name, request):
    client = TestClient((await groups.leader(name)).address)
    try:
        return await request(client)
    finally:
        await client.close()


async def create(groups, name, topic, attributes="", force=False):
    config = TopicConfig(name=topic, read_queue_count=1, write_queue_count=1)
    header = to_ext(replace(topic_header(config, attributes), force=force))
    response = await ask(groups, name, lambda it: it.call(Code.UPDATE_AND_CREATE_TOPIC, header))
    assert response.code == 0, response.remark


async def delete(groups, name, topic):
    await ask(groups, name, lambda it: it.call(Code.DELETE_TOPIC_IN_BROKER, {"topic": topic}))


async def commit(groups, name, topic, group, offset=0):
    header = {"consumerGroup": group, "topic": topic, "queueId": 0, "commitOffset": offset}
    response = await ask(groups, name, lambda it: it.call(Code.UPDATE_CONSUMER_OFFSET, header))
    assert response.code == 0, response.remark


async def subscribe(groups, name, topic, group):
    subscription = topic_groups.ChangeTopicGroups([(topic, group)])
    await (await groups.leader(name)).raft.submit(encode_entry(subscription))


async def holders(groups, name, topic, expected):
    rows = (await groups.leader(name)).store.rows
    await until(lambda: [it for it, of in reported(rows, topic).items() if of.topic_id] == expected)


async def test_a_report_changes_only_the_row_of_its_member(tmp_path):
    async with broker_groups(tmp_path, A, B, C) as groups:
        await groups.owner()
        await create(groups, A, "t")
        await create(groups, B, "t")
        await holders(groups, C, "t", [A, B])
        await asyncio.sleep(15)
        rows, before = (await groups.leader(C)).store.rows, await groups.rows(C)
        first = reported(rows, "t")[B].topic_id
        await commit(groups, B, "t", "g")
        await until(lambda: reported(rows, "t")[B].groups == ["g"])
        assert reported(rows, "t")[B].topic_id == first

        await delete(groups, B, "t")
        await create(groups, B, "t")
        await until(lambda: reported(rows, "t")[B].topic_id > first)
        assert [row.key for row in await groups.rows(C) if row not in before] == [key_of("t", B)]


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
    [(key_of("t", B), b"\xc1"), (key_of("t", A), encode(Facts()))],
)
async def test_the_owner_refuses_an_unreadable_row_and_that_of_another_member(tmp_path, key, value):
    async with broker_groups(tmp_path, A, B) as groups:
        await groups.owner()
        with pytest.raises(DLedgerError, match="the row"):
            await (await groups.catalog(B)).change(Change({key: value}))
        assert read_row((await groups.leader(A)).store.rows, key).value is None


# --- decisions --------------------------------------------------------------------------------


async def fill(groups, name, topic, attributes=KEPT):
    """Create a topic with one message, which its only consumer group there has consumed."""
    await create(groups, name, topic, attributes)
    assert (await ask(groups, name, lambda it: it.send(topic, b"x", queue_id=0))).code == 0
    await commit(groups, name, topic, "quick", 1)


async def may_delete(groups, name, topic):
    leader = await groups.leader(name)
    queue = leader.store.topic(topic).topic_id, 0
    return bool(await leader._retention._retention._review([(queue, 1)], lambda _: 0))


async def restart(groups, name):
    await groups.stop(name)
    await groups.start(name)
    await groups.leader(name)


@pytest.mark.parametrize("restarts", [False, True])
@pytest.mark.parametrize("silent", [A, B], ids=["owner", "member"])
async def test_a_silent_member_stops_only_the_topics_that_it_has(tmp_path, silent, restarts):
    async with broker_groups(tmp_path, A, B, C) as groups:
        await groups.owner()
        for topic, attributes in (("kept", KEPT), ("plain", "")):
            await create(groups, silent, f"shared-{topic}", attributes)
            await fill(groups, C, f"shared-{topic}", attributes)
            await fill(groups, C, f"own-{topic}", attributes)
        await create(groups, silent, "theirs")
        await asyncio.sleep(15)
        await groups.stop(silent)
        if restarts:
            await restart(groups, C)
        await asyncio.sleep(600)

        assert await may_delete(groups, C, "own-kept")
        assert await may_delete(groups, C, "own-plain")
        assert not await may_delete(groups, C, "shared-kept")
        assert await may_delete(groups, C, "shared-plain")
        await create(groups, C, "new")
        with pytest.raises(AssertionError, match=f"{silent} may have it"):
            await create(groups, C, "theirs")

        await groups.start(silent)
        await until(lambda: may_delete(groups, C, "shared-kept"))


async def test_a_holder_from_the_owners_outage_is_awaited_after_a_restart(tmp_path):
    async with broker_groups(tmp_path, A, B, C) as groups:
        await groups.owner()
        await fill(groups, C, "t")
        await asyncio.sleep(15)
        await groups.stop(A)
        await create(groups, B, "t")
        await groups.stop(B)
        await restart(groups, C)
        assert not await may_delete(groups, C, "t")


async def test_a_topic_from_an_outdated_copy_waits_for_every_silent_member(tmp_path):
    async with broker_groups(tmp_path, A, B) as groups:
        await groups.owner()
        await asyncio.sleep(15)
        await groups.stop(B)
        await create(groups, A, "t", KEPT)
        await commit(groups, A, "t", "slow")
        await groups.stop(A)
        await groups.start(B)
        await create(groups, B, "t", KEPT, force=True)
        await fill(groups, B, "t")
        assert not await may_delete(groups, B, "t")


@pytest.mark.parametrize("stays", [True, False], ids=["asked", "told"])
async def test_a_subscription_in_a_member_without_the_topic_needs_no_owner(tmp_path, stays):
    async with broker_groups(tmp_path, A, B, C) as groups:
        await groups.owner()
        await fill(groups, C, "t")
        await asyncio.sleep(15)
        await groups.stop(A)
        assert await may_delete(groups, C, "t")
        await subscribe(groups, B, "t", "slow")
        if not stays:
            await asyncio.sleep(30)
            await groups.stop(B)
        assert not await may_delete(groups, C, "t")
        assert (await groups.leader(C)).store.consumer_offset("slow", "t", 0) == 0


@pytest.mark.parametrize("restarts", [False, True])
async def test_a_release_elsewhere_arrives_without_a_pass_of_retention(tmp_path, restarts):
    async with broker_groups(tmp_path, A, B, C) as groups:
        await groups.owner()
        await fill(groups, C, "t")
        await create(groups, B, "t")
        await commit(groups, B, "t", "slow")
        rows = (await groups.leader(C)).store.rows
        await until(lambda: "slow" in topic_groups.groups_of(rows, "t"))
        if restarts:
            await restart(groups, B)
        header = {"topic": "t", "group": "slow"}
        await ask(groups, B, lambda it: it.call(Code.RELEASE_TOPIC, header))
        await until(lambda: "slow" not in topic_groups.groups_of(rows, "t"))


async def test_kept_messages_stay_until_every_member_is_upgraded(tmp_path, monkeypatch):
    with monkeypatch.context() as earlier:
        as_earlier_release(earlier, other_groups)
        async with broker_groups(tmp_path, A, B) as groups:
            await asyncio.sleep(15)
            await create(groups, A, "marked-there", KEPT)
            for topic, attributes in (("kept", KEPT), ("plain", ""), ("marked-there", "")):
                await fill(groups, B, topic, attributes)
            assert await may_delete(groups, B, "plain")
            assert not await may_delete(groups, B, "marked-there")
            assert not await may_delete(groups, B, "kept")
            await asyncio.sleep(40)
            failing = (await groups.leader(B))._services.context.tasks.health.failing()
            assert f"{A} is upgraded" in failing["exchange-topic-groups"]

            earlier.undo()
            await groups.owner()
            assert await may_delete(groups, B, "kept")


def count_requests(monkeypatch):
    request, counts = RemotingClient.request, Counter()

    def counted(client, address, code, *others, **options):
        counts[code] += 1
        return request(client, address, code, *others, **options)

    monkeypatch.setattr(RemotingClient, "request", counted)
    return counts


async def test_idle_members_with_topics_only_wait_for_the_owner(tmp_path, monkeypatch):
    async with broker_groups(tmp_path, A, B, C) as groups:
        await groups.owner()
        for name in (A, B, C):
            await fill(groups, name, "t")
        await asyncio.sleep(30)
        counts = count_requests(monkeypatch)
        await asyncio.sleep(120)
        assert counts[Code.FETCH_CATALOG]
        assert counts[Code.EXCHANGE_FACTS] == counts[Code.CHANGE_CATALOG] == 0


async def rounds_of(groups, name):
    await groups.owner()
    await asyncio.sleep(15)
    return (await groups.leader(name))._services.other_holders._rounds


async def test_concurrent_creations_share_rounds(tmp_path, monkeypatch):
    async with broker_groups(tmp_path, A, B, C) as groups:
        await rounds_of(groups, C)
        counts, topics = count_requests(monkeypatch), [f"t{number}" for number in range(10)]
        await asyncio.gather(*(create(groups, C, topic) for topic in topics))
        assert counts[Code.EXCHANGE_FACTS] == 2 * 2
        view = (await groups.leader(B))._services.other_holders.view
        assert view.is_known(C)
        assert all(view.may_hold(C, topic) for topic in topics)


async def test_a_caller_does_not_share_a_round_that_has_begun(tmp_path, monkeypatch):
    async with broker_groups(tmp_path, A, B, C) as groups:
        rounds = await rounds_of(groups, C)
        await groups.stop(A)  # so that no report arrives
        monkeypatch.setattr(rounds, "known", lambda: {B})
        receive, has_response, may_end = rounds._receive, asyncio.Event(), asyncio.Event()

        async def receive_late(*arguments, **options):
            has_response.set()
            await may_end.wait()
            await receive(*arguments, **options)

        monkeypatch.setattr(rounds, "_receive", receive_late)
        first = asyncio.create_task(rounds.run())
        await has_response.wait()
        await subscribe(groups, B, "t", "slow")
        may_end.set()
        await rounds.run()
        assert rounds.view.groups("t") == {"slow"}
        await first


async def test_a_caller_that_needs_the_lists_shares_no_round_without_them(tmp_path, monkeypatch):
    async with broker_groups(tmp_path, A, B) as groups:
        rounds = await rounds_of(groups, B)
        monkeypatch.setattr(directory, "_read", lambda _: asyncio.sleep(0, directory.Directory()))
        *_, last = await asyncio.gather(rounds.run(), rounds.run(), rounds.run(lists=True))
        assert not last.is_listed


async def test_a_slow_member_delays_concurrent_callers_once(tmp_path, monkeypatch):
    async with broker_groups(tmp_path, A, B) as groups:
        rounds, now_s = await rounds_of(groups, A), asyncio.get_running_loop().time
        raft = (await groups.leader(B)).raft
        monkeypatch.setattr(raft, "read_barrier", lambda: asyncio.sleep(1))
        began_s = now_s()
        *brief, patient = await asyncio.gather(
            *(rounds.run(lambda _: False) for _ in range(5)), rounds.run()
        )
        assert all(B in each.silent for each in brief)
        assert patient.responded == {B}
        assert now_s() - began_s < 1.5


async def test_a_greater_copy_that_many_members_state_is_fetched_once(tmp_path, monkeypatch):
    async with broker_groups(tmp_path, A, B, C) as groups:
        await rounds_of(groups, C)
        owner, catalog = await groups.catalog(A), await groups.catalog(C)
        await owner.change(Change({"other/1": b"x"}))
        await until(lambda: catalog.peers.status().version == owner.peers.status().version)
        await owner.change(Change({"other/2": b"x"}))  # while the members pause
        counts, greater = count_requests(monkeypatch), owner.peers.status()
        await asyncio.gather(*(catalog.copier.fetch_greatest([greater]) for _ in range(5)))
        assert catalog.peers.status().version == greater.version
        assert counts[Code.FETCH_CATALOG] == 1


# --- doubts -----------------------------------------------------------------------------------


@pytest.mark.parametrize("owner", ["stays", "falls", "returns"])
async def test_a_member_doubts_what_it_knew_before_its_outage(tmp_path, owner):
    async with broker_groups(tmp_path, A, B, C) as groups:
        await groups.owner()
        await fill(groups, C, "kept")
        await fill(groups, C, "plain", "")
        await asyncio.sleep(15)
        await groups.stop(C, *[A] * (owner == "returns"))
        await subscribe(groups, B, "kept", "slow")
        await create(groups, B, "plain", KEPT, force=True)
        await create(groups, B, "theirs")
        await asyncio.sleep(15)
        await groups.stop(B, *[A] * (owner == "falls"))
        await groups.start(C, *[A] * (owner == "returns"))
        await asyncio.sleep(15)
        assert not await may_delete(groups, C, "kept")
        assert not await may_delete(groups, C, "plain")
        with pytest.raises(AssertionError, match="may have it"):
            await create(groups, C, "theirs")


async def test_nobody_vouches_for_a_member_whose_facts_are_unreported(tmp_path):
    async with broker_groups(tmp_path, A, B, C, D := "broker-d") as groups:
        await groups.owner()
        await fill(groups, C, "t")
        await asyncio.sleep(15)
        await groups.stop(A, C)
        await subscribe(groups, B, "t", "slow")
        await asyncio.sleep(15)
        await groups.stop(B)
        await groups.start(C)
        assert not await may_delete(groups, C, "t")
        assert (await groups.leader(C))._services.other_holders.view.trusted == {A, D}


@pytest.mark.parametrize("outage", ["none", "of all", "of two"])
async def test_a_new_leader_inherits_both_trust_and_doubt(tmp_path, outage):
    async with broker_groups(tmp_path, A) as groups:
        await groups.start(B, replicas=3)
        await groups.owner()
        await fill(groups, B, "t", "")
        await asyncio.sleep(15)
        await groups.stop(A)
        if outage == "of all":
            await groups.stop(B)
        elif outage == "of two":
            await groups.kill_leader(B)
            await groups.kill_leader(B)
        await asyncio.sleep(15)
        for _ in range(3):
            await groups.start(B)
            await asyncio.sleep(5)
            assert await may_delete(groups, B, "t") == (outage == "none")
            await groups.kill_leader(B)


async def test_a_sole_member_deletes_nothing_until_it_has_read_the_list(tmp_path, monkeypatch):
    async with broker_groups(tmp_path, A) as groups:
        await groups.owner()
        await fill(groups, A, "t")
        with monkeypatch.context() as patch:
            patch.setattr(directory, "_read", lambda _: asyncio.sleep(0, directory.Directory()))
            assert await may_delete(groups, A, "t")
            await restart(groups, A)
            assert not await may_delete(groups, A, "t")
        assert await may_delete(groups, A, "t")


async def test_a_member_that_has_lost_its_data_releases_nothing(tmp_path):
    async with broker_groups(tmp_path, A, B) as groups:
        await groups.owner()
        await fill(groups, A, "t")
        await create(groups, B, "t")
        await commit(groups, B, "t", "slow")
        await asyncio.sleep(15)
        await groups.stop(B)
        shutil.rmtree(tmp_path / f"{B}-0")
        await groups.start(B)
        await holders(groups, A, "t", [A])
        assert not await may_delete(groups, A, "t")


@pytest.mark.parametrize(("older", "other"), [(B, A), (A, B)], ids=["member", "owner"])
async def test_a_member_with_an_older_directory_releases_nothing(tmp_path, older, other):
    data, copy = tmp_path / f"{older}-0", tmp_path / "copy"
    async with broker_groups(tmp_path, A, B) as groups:
        await groups.owner()
        await fill(groups, other, "t")
        await create(groups, older, "t")
        await asyncio.sleep(15)
        await groups.stop(older)
        shutil.copytree(data, copy)
        await groups.start(older)
        await commit(groups, older, "t", "slow")
        await asyncio.sleep(15)
        await groups.stop(older)
        shutil.rmtree(data)
        copy.rename(data)
        for _ in range(2):
            await groups.start(older)
            await asyncio.sleep(60)
            rows = (await groups.leader(other)).store.rows
            assert "slow" not in reported(rows, "t")[older].groups
            assert not await may_delete(groups, other, "t")
            await groups.stop(older)


async def test_an_older_directory_releases_nothing_after_another_election(tmp_path):
    data, copy = tmp_path / f"{B}-0", tmp_path / "copy"
    async with broker_groups(tmp_path, A, B) as groups:
        await groups.owner()
        await fill(groups, A, "t")
        await create(groups, B, "t")
        await asyncio.sleep(15)
        await groups.stop(B)
        shutil.copytree(data, copy)
        await groups.start(B)
        await commit(groups, B, "t", "slow")
        await asyncio.sleep(15)
        await groups.stop(A, B)
        shutil.rmtree(data)
        copy.rename(data)
        await groups.start(B)
        for _ in range(50):
            await ask(groups, B, lambda it: it.send("t", b"y", queue_id=0))
        await restart(groups, B)
        await groups.start(A)
        await asyncio.sleep(60)
        assert not await may_delete(groups, A, "t")


async def test_what_a_silent_member_has_is_adopted_when_it_returns(tmp_path):
    async with broker_groups(tmp_path, A, B, C) as groups:
        await groups.owner()
        await groups.stop(C)
        await create(groups, B, "%DLQ%g")
        await commit(groups, B, "%DLQ%g", "audit")
        await asyncio.sleep(15)
        await groups.stop(B)
        await groups.start(C)
        await asyncio.sleep(15)
        await groups.start(B)
        store = (await groups.leader(C)).store
        await until(lambda: store.topic("%DLQ%g"))


async def test_a_full_catalog_hides_no_subscription_and_is_not_flooded(tmp_path, monkeypatch):
    async with broker_groups(tmp_path, A, B) as groups:
        await groups.owner()
        await fill(groups, B, "t")
        await asyncio.sleep(15)
        with monkeypatch.context() as patch:
            patch.setattr(catalog_commands, "SIZE_BYTES_MAX", 0)
            await subscribe(groups, A, "t", "slow")
            store = (await groups.leader(A)).store
            before = store.applied_index
            await asyncio.sleep(15)
            assert store.applied_index - before < 10
            assert "slow" in (await groups.leader(B))._services.other_holders.view.groups("t")
        await asyncio.sleep(reporter.FULL_S)
        assert reported(store.rows, "t")[A].groups == ["slow"]


async def test_a_deposed_leader_reports_no_silent_member(tmp_path, monkeypatch):
    async with broker_groups(tmp_path, A, B) as groups:
        await groups.owner()
        await create(groups, B, "t")
        await fill(groups, A, "t")
        await asyncio.sleep(15)
        services = (await groups.leader(A))._services
        deposed = AsyncMock(side_effect=NotLeaderError(None, 1))
        monkeypatch.setattr(services.other_holders.view, "store", deposed)
        for _ in range(3):
            with pytest.raises(NotLeaderError):
                await services.other_holders.confirm(["t"])
        assert services.context.tasks.health.failing() == {}


async def test_a_member_does_not_copy_an_unreadable_row(tmp_path):
    async with broker_groups(tmp_path, A, B) as groups:
        await groups.owner()
        await asyncio.sleep(5)
        catalog, key = await groups.catalog(B), key_of("t", C)
        page = Page(NO_VERSION, 0, [Row(key, b"\xc1")], True, NO_VERSION, 0)
        owner = await groups.status(A)
        greater = replace(owner, version=replace(owner.version, sequence=1 << 40))
        catalog.copier._request = AsyncMock(return_value=Response(greater, page))
        with pytest.raises(DLedgerError, match="is invalid"):
            await catalog.copier.fetch(A)


LONG = "\N{SNOWMAN}" * 255


@pytest.mark.parametrize(
    ("name", "topic", "facts"),
    [
        (LONG, "t", Facts(topic_id=1)),
        ("", "t", Facts(topic_id=1)),
        (B, LONG, Facts(topic_id=1)),
        (B, "t", Facts(groups=[LONG])),
        (B, "t", Facts(filters={LONG: [("TAG", "a")]})),
        (B, "t", Facts(topic_id=1, bindings={LONG: [BindingRule("fanout", "")]})),
        (B, "t", Facts(was_deleted=True, settings=Settings(name="t", read_queue_count=-1))),
    ],
    ids=["member", "no member", "topic", "group", "filter", "queue", "settings"],
)
async def test_malformed_facts_are_refused(tmp_path, name, topic, facts):
    async with broker_groups(tmp_path, A) as groups:
        body = encode_body(FactsMessage(Status(name=name), (0, 1), {topic: facts}))
        header = {"brokerName": A}
        response = await ask(groups, A, lambda it: it.call(Code.EXCHANGE_FACTS, header, body))
        assert "malformed" in response.remark
        await fill(groups, A, "t")
