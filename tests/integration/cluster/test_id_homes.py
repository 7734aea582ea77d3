"""The homes of deduplication ids, with real brokers on virtual time."""

import asyncio
import contextlib
import itertools
import shutil
from collections import Counter

import pytest
from msgspec.structs import replace

from broker.dedup.admission import Admission
from broker.dedup.homes import REVIEW_MS, Homes, home_of
from broker.dedup.search import Search
from broker.dedup.table import digests_of
from broker.other_groups import OtherGroups
from broker.replicated.commands import encode_entry
from broker.replicated.dedup_table import id_count
from broker.replicated.feature_levels import NEWEST, Level
from broker.replicated.forced_switch import RewindConsumers
from cli.operations.extend import join
from cli.operations.retire import Retirement
from dledger import AsyncProducer, AsyncSimpleConsumer, Message, MessageQueue, ProducerConfig
from dledger.codes import DEDUP_ID_PROPERTY, EXT_ID_QUERY, ResponseCode
from dledger.codes import RequestCode as Code
from dledger.errors import DLedgerError, SendFailedError
from dledger.findings import Finding, Kind
from dledger.raft.node import RaftNode
from dledger.remoting.bodies.migration import decode_body, encode_body
from tests.support.broker_groups import broker_groups
from tests.support.brokers import TestClient
from tests.support.cluster import QUICK
from tests.support.waiting import until

pytestmark = pytest.mark.virtual_time

A, B, C, D, E = FIVE = tuple(f"broker-{letter}" for letter in "abcde")
FOUR = FIVE[:4]
HOUR_MS = 3_600_000
CONFIG = ProducerConfig(session=QUICK, send_timeout_s=8.0)
_numbers = itertools.count()


def home(dedup_id, view=FOUR):
    return home_of(digests_of("t", [dedup_id.encode()])[0], view)


def id_at(name, view=FOUR):
    """Return a new id whose home is a broker group."""
    return next(each for each in map(str, _numbers) if home(each, view) == name)


class Cluster:
    """Broker groups with the topic `t`. `asked` has the receiver of each lookup."""

    def __init__(self, groups, producer, asked):
        self.groups, self.producer, self.asked = groups, producer, asked
        self._stored_in = {}

    async def send(self, dedup_id, name, **options):
        queue = MessageQueue("t", name, 0)
        message = Message("t", dedup_id.encode())
        result = await self.producer.send(message, dedup_id=dedup_id, queue=queue, **options)
        self._stored_in[dedup_id] = result.queue.broker_name
        return result

    async def asked_by(self, dedup_id, name):
        """Send a new id, and return the broker groups that were asked."""
        self.asked.clear()
        assert not (await self.send(dedup_id, name)).deduplicated
        return sorted(self.asked)

    async def assert_known(self, *dedup_ids, at=None):
        """Send ids again. Their own broker group is last, because it would renew the pointer."""
        for dedup_id in dedup_ids:
            for name in sorted(at or self.groups.running, key=self._stored_in[dedup_id].__eq__):
                assert (await self.send(dedup_id, name)).deduplicated, (dedup_id, name)

    async def assert_refused(self, dedup_id, name, missing):
        with pytest.raises(SendFailedError, match=missing) as caught:
            await self.send(dedup_id, name)
        assert caught.value.definite

    async def spread_ids(self, view=FOUR):
        """Store an id for each pair of a home and a broker group, and return these ids."""
        pairs = {id_at(at, view): name for at, name in itertools.product(view, view)}
        for dedup_id, name in pairs.items():
            assert not (await self.send(dedup_id, name)).deduplicated
        return list(pairs)

    async def pass_hours(self, hours):
        """Advance the clocks of the running broker groups, which see a lookup every hour."""
        for _ in range(hours):
            leaders = [await self.groups.leader(name) for name in self.groups.running]
            for leader in leaders:
                clock = leader._services.context.group_clock
                clock.skip_to(clock.now_ms() + HOUR_MS)
            for leader in leaders:
                homes, topic = homes_of(leader), leader.store.topic("t")
                homes.uncovered(topic, homes.view(topic))
            await asyncio.sleep(2.5)

    async def back_up(self, name):
        await self.groups.stop(name)
        directory = self.groups.directory
        shutil.copytree(directory / f"{name}-0", directory / "backup")
        await self.groups.start(name)

    async def restore(self, name):
        """Return to the backup in a new generation, as a restore and a forced switch do."""
        groups = self.groups
        await groups.stop(name)
        shutil.rmtree(groups.directory / f"{name}-0")
        shutil.move(groups.directory / "backup", groups.directory / f"{name}-0")
        await groups.start(name)
        await (await groups.leader(name)).raft.submit(encode_entry(RewindConsumers(1)))


def homes_of(broker):
    [found] = [each for each in broker._services.listeners if isinstance(each, Homes)]
    return found


@pytest.fixture
def cluster(tmp_path, monkeypatch):
    asked, call = [], OtherGroups.call

    async def counted(self, name, code, request, **options):
        if code is Code.FIND_DEDUP_IDS and request:
            asked.append(name)
        return await call(self, name, code, request, **options)

    monkeypatch.setattr(OtherGroups, "call", counted)

    @contextlib.asynccontextmanager
    async def start(*names, first_id=True, **options):
        async with broker_groups(tmp_path, *(names or FOUR), **options) as groups:

            async def are_registered():
                found = (await groups.admin.cluster()).brokers.values()
                return sum(0 in each.addresses for each in found) == len(groups.running)

            await until(are_registered, "all leaders are registered")
            await groups.admin.create_topic("t", queue_count=1)
            async with AsyncProducer(nameserver=groups.addresses[0], config=CONFIG) as producer:
                started = Cluster(groups, producer, asked)
                if first_id:
                    await started.send("first", next(iter(groups.running)))
                yield started

    return start


# --- costs ----------------------------------------------------------------------------------------


@pytest.mark.parametrize("count", [2, 10, 50])
async def test_a_new_id_costs_at_most_one_request(cluster, count, monkeypatch):
    names = [f"broker-{number:02}" for number in range(count)]
    async with cluster(*names) as it:
        await it.send("second", names[1])
        codes, request = Counter(), OtherGroups._request

        async def counted(self, name, address, code, *arguments):
            codes[code] += "DEDUP" in code.name
            return await request(self, name, address, code, *arguments)

        monkeypatch.setattr(OtherGroups, "_request", counted)
        for number in range(100):
            assert len(await it.asked_by(f"id-{number}", names[number % count])) <= 1
        assert 80 <= codes.total() <= 100
        it.asked.clear()
        await it.assert_known("id-1", at=names[:1])
        assert len(it.asked) <= 2


async def test_three_broker_groups_ask_each_other_and_store_no_pointers(cluster):
    async with cluster(A, B, C) as it:
        ids = await it.spread_ids(FIVE[:3])
        assert await it.asked_by("new", A) == [B, C]
        counts = [id_count((await it.groups.leader(name)).store.rows) for name in (A, B, C)]
        assert sum(counts) == len(ids) + 2


async def test_the_repetitions_of_an_id_store_no_further_pointers(cluster):
    async with cluster() as it:
        dedup_id, rows = id_at(C), (await it.groups.leader(C)).store.rows
        before = id_count(rows)
        await it.send(dedup_id, A)
        await it.assert_known(*[dedup_id] * 5, at=[A, B])
        assert id_count(rows) == before + 2


async def test_homes_last_and_their_pointers_expire(cluster):
    async with cluster() as it:
        ids = await it.spread_ids()
        await it.pass_hours(23)
        await it.assert_known(*ids[:4])
        await it.pass_hours(10)
        assert await it.asked_by(ids[9], A) == [C]
        await it.pass_hours(33)
        for name in FOUR:
            assert not id_count((await it.groups.leader(name)).store.rows)


# --- concurrency ----------------------------------------------------------------------------------


async def test_first_ids_that_arrive_everywhere_at_once_are_stored_once_and_get_homes(cluster):
    async with cluster(first_id=False) as it:
        for dedup_id in map(str, range(40)):
            results = await asyncio.gather(*(it.send(dedup_id, name) for name in FOUR))
            assert sorted(each.deduplicated for each in results) == [False, True, True, True]
            assert len({each.message_id for each in results}) == 1
        for at, name in itertools.permutations(FOUR, 2):
            assert await it.asked_by(id_at(at), name) == [at]


@pytest.fixture
def held(monkeypatch):
    """Make broker A wait between its next search and its append, until `held.set()`."""
    run, release = Search.run, asyncio.Event()
    release.is_armed = release.is_waiting = False

    async def holding(self, digests):
        await run(self, digests)
        if release.is_armed and self._context.config.broker_name == A:
            release.is_waiting = True
            await release.wait()

    monkeypatch.setattr(Search, "run", holding)
    return release


@pytest.mark.parametrize("at", [A, B, C])
async def test_a_claim_holds_while_a_broker_group_is_added(cluster, held, at):
    async with cluster(first_id=False) as it:
        await it.send("first", B)
        await it.groups.start(E)
        await asyncio.sleep(1)
        await join(it.groups.admin, E, print, topics=True)
        dedup_id, held.is_armed = id_at(at), True
        first = asyncio.ensure_future(it.send(dedup_id, A))
        await until(lambda: held.is_waiting, "A has claimed the id")
        await it.send("joins", E)
        others = asyncio.gather(*(it.send(dedup_id, name) for name in (B, C, D, E)))
        await asyncio.sleep(1)
        held.set()
        assert sum(not each.deduplicated for each in (await first, *await others)) == 1


async def test_a_search_that_has_outlived_its_pointer_starts_again(cluster, held):
    async with cluster() as it:
        dedup_id, held.is_armed = id_at(C), True
        first = asyncio.ensure_future(it.send(dedup_id, A))
        await until(lambda: held.is_waiting, "A has claimed the id")
        await it.groups.admin.retention().set("t", dedup_window_s=48 * 3600)
        held.set()
        await first
        await it.pass_hours(40)
        await it.assert_known(dedup_id)


# --- outages --------------------------------------------------------------------------------------


async def test_an_outage_stops_only_the_ids_that_need_the_broker_group(cluster):
    async with cluster() as it:
        stored = id_at(B)
        await it.send(stored, D)
        await it.groups.stop(D)
        await it.pass_hours(4)
        for at, name in itertools.product((A, B, C), repeat=2):
            assert not (await it.send(id_at(at), name)).deduplicated
        for dedup_id in (stored, id_at(D)):
            await it.assert_refused(dedup_id, A, D)
        await it.groups.start(D)
        await it.assert_known(stored)


async def test_a_round_fails_only_the_lookups_that_need_the_missing_broker_group(cluster):
    async with cluster() as it:
        await it.groups.stop(D)
        client = TestClient((await it.groups.leader(A)).config.replicas[0].address, [])
        sends = [
            client.send("t", b"", properties={DEDUP_ID_PROPERTY: id_at(at)}) for at in FOUR * 3
        ]
        codes = [response.code for response in await asyncio.gather(*sends)]
        await client.close()
        assert codes == [*[ResponseCode.SUCCESS] * 3, ResponseCode.SYSTEM_BUSY] * 3


async def test_an_outage_prolongs_the_ids_of_a_broker_group_beyond_their_pointers(cluster):
    async with cluster() as it:
        stored = id_at(B)
        await it.send(stored, D)
        await it.groups.stop(D)
        await it.pass_hours(34)
        await it.assert_refused(stored, A, D)
        await it.groups.start(D)
        await it.pass_hours(2)
        await it.assert_known(stored)
        assert await it.asked_by(id_at(B), A) == [B, D]
        await it.pass_hours(27)
        assert await it.asked_by(id_at(B), A) == [B]


@pytest.mark.parametrize("is_hung", [False, True])
async def test_a_producer_sends_the_other_messages_of_a_merged_batch(cluster, is_hung, monkeypatch):
    async with cluster() as it:
        if is_hung:
            report = Admission.report

            async def hanging(self, *arguments):
                await asyncio.sleep(60 if self._context.config.broker_name == D else 0)
                return await report(self, *arguments)

            monkeypatch.setattr(Admission, "report", hanging)
        else:
            await it.groups.stop(D)
            await asyncio.sleep(1)
        ids = [id_at(FOUR[number % 4]) for number in range(80)]
        sends = [it.producer.send(Message("t", b""), dedup_id=each) for each in ids]
        results = await asyncio.gather(*sends, return_exceptions=True)
        failed = [home(ids[n]) for n, each in enumerate(results) if isinstance(each, Exception)]
        # A broker group that hangs only in lookups can still store the ids whose home it is.
        assert failed == [D] * (len(failed) if is_hung else 20)


async def test_a_refused_message_keeps_its_place_among_those_of_its_key(cluster):
    async with cluster() as it:
        await it.groups.stop(D)
        sends = [asyncio.ensure_future(it.send(id_at(at), A)) for at in (B, C, D, B, C)]
        await asyncio.sleep(2)
        assert not any(each.done() for each in sends)
        await it.groups.start(D)
        offsets = [each.queue_offset for each in await asyncio.gather(*sends)]
        assert offsets == sorted(set(offsets))


async def test_the_timeout_of_a_refused_message_gives_those_behind_it_no_more_time(cluster):
    async with cluster() as it:
        await it.groups.stop(D)
        sends = [asyncio.ensure_future(it.send(id_at(at), A)) for at in (B, C, D)]
        await asyncio.sleep(0.001)
        sends += [asyncio.ensure_future(it.send(id_at(at), A)) for at in (B, C)]
        results = await asyncio.gather(*sends, return_exceptions=True)
        assert all(isinstance(each, DLedgerError) and each.definite for each in results[2:])


async def test_a_refused_message_keeps_its_place_in_the_only_queue_of_a_topic(cluster):
    async with cluster() as it:
        await it.groups.admin.topology().set_order("t", {A: 1})
        async with AsyncProducer(nameserver=it.groups.addresses[0], config=CONFIG) as producer:
            await it.groups.stop(D)
            sends = [producer.send(Message("t", b""), dedup_id=id_at(at)) for at in (B, D, C)]
            await asyncio.sleep(1)
            await it.groups.start(D)
            assert [each.queue_offset for each in await asyncio.gather(*sends)] == [1, 2, 3]


async def test_an_explicit_batch_is_stored_whole_or_not_at_all(cluster):
    async with cluster() as it:
        batch = [Message("t", b"").with_dedup_id(id_at(at)) for at in FOUR]
        await it.groups.stop(D)
        with pytest.raises(SendFailedError, match=D):
            await it.producer.send_batch(batch, queue=MessageQueue("t", A, 0))
        await it.groups.start(D)
        for name, is_duplicate in ((B, False), (C, True)):
            results = await it.producer.send_batch(batch, queue=MessageQueue("t", name, 0))
            assert [each.deduplicated for each in results] == [is_duplicate] * 4


async def test_ack_and_send_fails_only_the_inputs_whose_outputs_need_the_broker_group(cluster):
    async with cluster() as it:
        await it.groups.admin.create_topic("in", queue_count=1)
        known = id_at(C)
        first = await it.send(known, B)
        for _ in range(4):
            await it.producer.send(Message("in", b""), queue=MessageQueue("in", A, 0))
        place = {"nameserver": it.groups.addresses[0], "subscriptions": {"in": "*"}}
        async with AsyncSimpleConsumer("g", consume_from="earliest", **place) as consumer:
            inputs = await consumer.receive(4, wait_s=10)
            await it.groups.stop(D)
            calls = [
                consumer.ack_and_send(message, Message("t", b"").with_dedup_id(dedup_id))
                for message, dedup_id in zip(
                    inputs, (id_at(D), id_at(B), id_at(A), known), strict=True
                )
            ]
            refused, *others = await asyncio.gather(*calls, return_exceptions=True)
        assert D in str(refused)
        assert [each.deduplicated for [each] in others] == [False, False, True]
        assert others[2][0].message_id == first.message_id


async def test_pointers_and_covers_survive_failovers(cluster):
    async with cluster(replicas=3) as it:
        ids = await it.spread_ids()
        for name in FOUR:
            await it.groups.kill_leader(name)
        await it.assert_known(*ids)
        await asyncio.sleep(1)
        assert await it.asked_by(id_at(C), A) == [C]


# --- kinds of sends -------------------------------------------------------------------------------


async def test_keyed_and_delayed_messages_and_those_of_rocketmq_clients_share_the_ids(cluster):
    async with cluster() as it:
        keyed, delayed, plain = id_at(A), id_at(B), id_at(C)
        results = [
            await it.producer.send(Message("t", b""), dedup_id=keyed, shard_key=key)
            for key in "abcd"
        ]
        assert [each.deduplicated for each in results] == [False, True, True, True]
        first = await it.send(delayed, D, delay=3600)
        assert await it.send(delayed, A) == replace(first, deduplicated=True)
        for name in (D, B):
            client = TestClient((await it.groups.leader(name)).config.replicas[0].address, [])
            assert not (await client.send("t", b"", properties={DEDUP_ID_PROPERTY: plain})).code
            await client.close()
        assert (await it.send(plain, A)).queue.broker_name == D


# --- changes of the broker groups -----------------------------------------------------------------


async def test_an_added_broker_group_costs_all_lookups_for_one_window(cluster):
    async with cluster() as it:
        ids = await it.spread_ids()
        await it.groups.start(E)
        await asyncio.sleep(1)
        await join(it.groups.admin, E, print, topics=True)
        await it.assert_known(*ids, at=[E, A])
        await it.pass_hours(23)
        await it.assert_known(*ids)
        late = await it.spread_ids(FIVE)
        await it.pass_hours(4)
        assert await it.asked_by(id_at(E, FIVE), A) == [E]
        await it.assert_known(*late)


@pytest.mark.parametrize("names", [FOUR, FIVE])
async def test_the_ids_of_a_retired_broker_group_stay(cluster, names):
    async with cluster(*names) as it:
        ids = await it.spread_ids(names)
        await Retirement(it.groups.admin, B, print).run(grace_s=0, timeout_s=10)
        await it.groups.stop(B)
        await it.assert_known(*ids)
        await it.pass_hours(2)
        await it.assert_known(*ids)


async def test_pointers_need_no_room_in_the_successor_of_a_broker_group(cluster):
    async with cluster() as it:
        ids = [id_at(B) for _ in range(10)]
        for dedup_id in ids:
            await it.send(dedup_id, C)
        await it.groups.admin.migration().set_settings(A, {"limits.dedup_ids_max": "8"})
        await Retirement(it.groups.admin, B, print).run(grace_s=0, timeout_s=10)
        await it.groups.stop(B)
        await it.assert_known(*ids)


async def test_forgetting_a_home_gives_up_only_the_ids_that_it_stored(cluster):
    async with cluster(*FIVE) as it:
        lost, kept = id_at(A, FIVE), id_at(E, FIVE)
        await it.send(lost, E)
        await it.send(kept, B)
        await it.groups.stop(E)
        await asyncio.sleep(1)
        await it.groups.admin.forget(E)
        await it.assert_known(kept)
        assert not (await it.send(lost, C)).deduplicated


@pytest.mark.parametrize("names", [FOUR, FIVE])
async def test_broker_groups_with_different_views_find_each_others_ids(cluster, names):
    """As while `forget` has reached only some, and the forgotten one still runs."""
    async with cluster(*names) as it:
        await it.groups.admin.migration().remove_dedup_peer(A, D)
        ids = {at: id_at(at, names) for at in names}
        for dedup_id in ids.values():
            await it.send(dedup_id, A)
        await it.assert_known(*ids.values(), at=[B, C])


async def test_a_home_that_has_lost_the_topic_stops_no_id(cluster):
    async with cluster() as it:
        before, after = id_at(D), id_at(D)
        await it.send(before, B)
        await it.groups.admin._session.call_leader(D, Code.DELETE_TOPIC_IN_BROKER, {"topic": "t"})
        await it.send(after, B)
        await it.assert_known(before, after, at=[A, C])
        await it.groups.admin.create_topic("t", queue_count=1)
        await it.assert_known(before, after, at=[D, A])
        await it.pass_hours(1)
        await it.assert_known(before, after)


# --- lost and missing pointers --------------------------------------------------------------------


async def test_a_restored_home_does_not_rely_on_its_pointers(cluster):
    async with cluster() as it:
        await it.back_up(C)
        dedup_id = id_at(C)
        await it.send(dedup_id, A)
        await it.restore(C)
        await it.assert_known(dedup_id, at=[B])
        await it.pass_hours(2)
        await it.assert_known(dedup_id, at=[D, C])


async def test_the_ids_of_a_restored_broker_group_that_knew_no_peer_are_found(cluster, monkeypatch):
    async with cluster(A) as it:
        await it.back_up(A)
        await it.groups.start(B, C, D)
        await asyncio.sleep(1)
        await it.groups.admin.create_topic("t", queue_count=1)
        await it.send("joins", B)
        await it.pass_hours(27)
        assert await it.asked_by(id_at(C), B) == [C]
        await it.groups.stop(B, C, D)
        await it.restore(A)
        dedup_id = id_at(C)
        await it.send(dedup_id, A)
        await it.groups.start(B, C, D)
        await asyncio.sleep(5)
        await it.assert_known(dedup_id, at=[B])
        await it.pass_hours(2)
        await it.assert_known(dedup_id, at=[D])


async def test_a_home_without_room_for_pointers_refuses_nothing(cluster):
    async with cluster() as it:
        await it.groups.admin.migration().set_settings(C, {"limits.dedup_ids_max": "8"})
        ids = [id_at(C) for _ in range(10)]
        for dedup_id in ids:
            await it.send(dedup_id, A)
        assert id_count((await it.groups.leader(C)).store.rows) == 4
        await it.pass_hours(2)
        await it.assert_known(*ids)
        assert not (await it.send(id_at(C), C)).deduplicated


async def test_the_finding_about_the_limit_names_a_topic_whose_window_can_be_changed(cluster):
    async with cluster() as it:
        await it.groups.admin.migration().set_settings(C, {"limits.dedup_ids_max": "20"})
        for name in [A] * 10 + [C] * 6:
            await it.send(id_at(C), name)
        response = await it.groups.admin._session.call_leader(C, Code.GET_FINDINGS, {})
        findings = decode_body(response.body, list[Finding])
        assert [each.topic for each in findings if each.kind == Kind.DEDUP_IDS] == ["t"]


async def test_homes_begin_once_all_are_upgraded_and_the_earlier_ids_have_expired(
    cluster, monkeypatch
):
    levels = {C: Level.DATA_IN_LOG, D: Level.DATA_IN_LOG}
    level = property(lambda node: levels.get(node.replica_id.removesuffix("-0"), NEWEST))
    monkeypatch.setattr(RaftNode, "group_level", level)
    async with cluster() as it:
        ids = await it.spread_ids()
        await it.pass_hours(1)
        ids += await it.spread_ids()
        await it.assert_known(*ids)
        assert await it.asked_by(id_at(B), A) == [B, C, D]
        levels.clear()
        await it.groups.stop(C, D)
        await it.groups.start(C, D)
        await asyncio.sleep(REVIEW_MS / 1000)
        await it.pass_hours(2)
        await it.assert_known(*ids)
        await it.pass_hours(25)
        assert await it.asked_by(id_at(C), A) == [C]


@pytest.mark.parametrize(
    "query",
    [
        "",
        "[]",
        '["broker-b",-1,[]]',
        '["broker-b",9,[["t","",1,1]]]',
        f'["broker-b",1,[["t","",{1 << 63},1]]]',
    ],
)
async def test_a_malformed_query_is_refused(cluster, query):
    async with cluster() as it:
        leader = await it.groups.leader(A)
        client, ext = TestClient(leader.config.replicas[0].address, []), {EXT_ID_QUERY: query}
        body = encode_body([bytes(16)])
        response = await client.call(Code.FIND_DEDUP_IDS, {"brokerName": A, **ext}, body)
        await client.close()
        assert response.code != ResponseCode.SUCCESS and "malformed query" in response.remark
