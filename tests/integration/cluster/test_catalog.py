"""Founding, copying, moving and recovering the catalog, with real brokers on virtual time."""

import asyncio
import contextlib
import logging
import shutil
from collections import Counter
from functools import partial
from random import Random
from unittest import mock

import pytest
from msgspec.structs import replace

from broker.catalog.peers import Peers
from broker.catalog.service import FETCH_WAIT_S, NoOwnerError
from broker.replicated import catalog_commands, catalog_table
from broker.replicated.catalog_table import has_spare_rows, read_row
from broker.replicated.commands import encode_entry, encode_raise_level
from broker.replicated.feature_levels import NEWEST, Level
from broker.replicated.forced_switch import RewindConsumers
from cli.operations.extend import join
from cli.operations.retire import Retirement
from dledger.access.credentials import make_credentials, write_credentials
from dledger.catalog import NO_EPOCH, NO_VERSION, Change, Epoch, MemberState, Outcome, Status
from dledger.codes import RequestCode as Code
from dledger.codes import ResponseCode
from dledger.errors import (
    BrokerResponseError,
    CommitTimeoutError,
    DiskFullError,
    DLedgerError,
    InvalidParameterError,
    RequestTimeoutError,
)
from dledger.findings import Finding, Kind
from dledger.raft.node import RaftNode
from dledger.remoting.bodies.catalog import ChangeRequest, StatusRequest
from dledger.remoting.bodies.migration import decode_body, encode_body
from dledger.remoting.client import RemotingClient
from nameserver.server import NameserverConfig
from tests.support.broker_groups import broker_groups
from tests.support.brokers import TestClient, single_broker
from tests.support.waiting import until

pytestmark = pytest.mark.virtual_time

A, B, C, D, E = NAMES = [f"broker-{letter}" for letter in "abcde"]


async def put(groups, name, key, value=b"v"):
    assert await (await groups.catalog(name)).change(Change({key: value})) is Outcome.WRITTEN


async def value(groups, name, key):
    return read_row((await groups.leader(name)).store.rows, key).value


async def findings(groups, name):
    client = TestClient((await groups.leader(name)).address)
    found = decode_body((await client.call(Code.GET_FINDINGS)).body, list[Finding])
    await client.close()
    return [each.text for each in found if each.kind == Kind.CATALOG]


async def has_state(groups, owner, name, state):
    catalog = await groups.catalog(owner)
    await until(lambda: catalog.peers.members()[name] is state, f"{name} is {state}")


# --- founding ---------------------------------------------------------------------------------


async def test_a_broker_group_without_nameservers_founds_at_once_and_then_rests(tmp_path):
    async with single_broker(tmp_path) as (broker, _):
        catalog = broker._services.catalog
        await until(lambda: catalog.peers.status().is_owner, within_s=0.1)
        before = catalog.peers.status()
        await asyncio.sleep(100)
        assert catalog.peers.status() == before
        assert catalog.peers.members() == {A: MemberState.ACTIVE}


@pytest.mark.parametrize("count", [1, 2, 3, 4, 5])
@pytest.mark.parametrize("seed", range(3))
async def test_broker_groups_that_start_in_any_order_share_a_catalog(tmp_path, caplog, count, seed):
    random = Random(seed)
    async with broker_groups(tmp_path, nameservers=3) as groups:
        for name in random.sample(NAMES[:count], count):
            await groups.start(name)
            await asyncio.sleep(random.choice((0, 0, 0.005, 0.05, 3)))
        await groups.owner()
        assert len({(await groups.status(name)).catalog_id for name in groups.running}) == 1
        loud = [it for it in caplog.records if it.levelno >= logging.WARNING]
        assert not [it for it in loud if "catalog" in it.getMessage() + it.name]


async def test_a_founder_needs_a_majority_of_the_nameservers_unless_forced(tmp_path):
    async with broker_groups(tmp_path, nameservers=3) as groups:
        for server in groups.nameservers[1:]:
            await server.stop()
        await groups.start(A)
        await asyncio.sleep(70)
        assert (await groups.status(A)).promise == NO_EPOCH
        assert not await findings(groups, A)
        with pytest.raises(BrokerResponseError, match="majority of the nameservers"):
            await groups.admin.catalog().move(A)
        await groups.admin.catalog().move(A, force=True)
        await groups.start(B)  # joining needs no majority
        assert await groups.owner() == A


async def test_founding_waits_until_all_have_the_feature_level(tmp_path, monkeypatch):
    levels = {B: Level.DATA_IN_LOG}
    level = property(lambda node: levels.get(node.replica_id.removesuffix("-0"), NEWEST))
    monkeypatch.setattr(RaftNode, "group_level", level)
    async with broker_groups(tmp_path, B) as groups:
        await asyncio.sleep(3)
        await groups.start(A)
        await asyncio.sleep(70)
        assert {(await groups.status(name)).promise for name in (A, B)} == {NO_EPOCH}
        assert not await findings(groups, A)
        with pytest.raises(BrokerResponseError, match=f"level 5: upgrade {B}"):
            await groups.admin.catalog().move(A)
        levels.clear()
        assert await groups.owner() == A


# --- changes and copies -----------------------------------------------------------------------


async def test_a_change_is_written_only_if_the_rows_have_the_expected_versions(tmp_path):
    async with broker_groups(tmp_path, A, B, C) as groups:
        await groups.owner()
        b, c = await groups.catalog(B), await groups.catalog(C)
        changes = [Change({"k": it, "l": it}, {"k": NO_VERSION}) for it in (b"b", b"c")]
        outcomes = await asyncio.gather(b.change(changes[0]), c.change(changes[1]))
        assert sorted(outcomes) == [Outcome.WRITTEN, Outcome.CONFLICT]
        winner = b"b" if outcomes[0] is Outcome.WRITTEN else b"c"
        assert [await value(groups, it, key) for it in (B, C) for key in "kl"] == [winner] * 4
        await put(groups, A, "")  # an entry that cannot be decoded would stop all replicas


async def test_a_sync_sees_every_acknowledged_change_or_names_the_owner(tmp_path):
    async with broker_groups(tmp_path, A, B) as groups:
        await groups.owner()
        b = await groups.catalog(B)
        for number in range(5):
            await put(groups, A, "k", b"%d" % number)
            await b.sync()
            assert await value(groups, B, "k") == b"%d" % number
        await groups.stop(A)
        with pytest.raises(NoOwnerError, match=f"{A}, is unavailable.*catalog move {B}"):
            await b.sync()


async def test_the_changes_of_a_second_share_an_entry_in_a_copy(tmp_path):
    async with broker_groups(tmp_path, A, B) as groups:
        await groups.owner()
        log = (await groups.leader(B)).log
        before = log.last_index
        for number in range(50):
            await put(groups, A, f"k{number}")
        await groups.owner()
        assert log.last_index - before <= 3


async def test_a_copy_behind_the_tombstones_gets_a_snapshot_in_pages(tmp_path, monkeypatch):
    monkeypatch.setattr(catalog_commands, "TOMBSTONES_MAX", 2)
    monkeypatch.setattr(catalog_commands, "SWEEP_KEYS_MAX", 7)
    monkeypatch.setattr(catalog_table, "PAGE_BYTES_MAX", 300)
    async with broker_groups(tmp_path, A, B) as groups:
        await groups.owner()
        for number in range(20):
            await put(groups, A, f"k{number}")
        await groups.owner()
        await groups.stop(B)
        for number in range(5):
            await put(groups, A, f"k{number}", None)
        await groups.start(B)
        await groups.owner()
        rows = (await groups.leader(B)).store.rows
        assert read_row(rows, "k0").version == NO_VERSION
        await until(lambda: not has_spare_rows(rows), "the former copy is deleted")


async def test_entries_are_synced_on_a_majority_with_asynchronous_flushes(tmp_path):
    store = {"flush": "async", "disk_free_min_bytes": 1}
    async with broker_groups(tmp_path, A, replicas=3, store=store) as groups:
        await groups.owner()
        leader = await groups.leader(A)
        for number in range(5):
            await put(groups, A, f"k{number}")
            logs = [each.log for each in groups.running[A].values()]
            assert sum(log.synced_index >= leader.raft.commit_index for log in logs) >= 2
        await asyncio.sleep(1)
        await leader.raft.submit(encode_raise_level(NEWEST))
        assert leader.log.synced_index < leader.raft.commit_index, "other entries do not wait"


@pytest.mark.parametrize("count", [2, 10, pytest.param(50, marks=pytest.mark.slow)])
async def test_an_idle_member_sends_one_request_per_wait(tmp_path, monkeypatch, count):
    names, counts = [f"broker-{n:02}" for n in range(count)], Counter[int]()
    async with broker_groups(tmp_path, *names) as groups:
        await groups.owner()
        await asyncio.sleep(2)
        request = RemotingClient.request

        def counted(client, address, code, *others, **options):
            counts[code] += 1
            return request(client, address, code, *others, **options)

        monkeypatch.setattr(RemotingClient, "request", counted)
        before = [await groups.status(name) for name in names]
        await asyncio.sleep(2 * FETCH_WAIT_S)
        assert count - 1 <= counts[Code.FETCH_CATALOG] <= 2 * (count - 1)
        assert counts[Code.CATALOG_STATUS] == counts[Code.EXCHANGE_FACTS] == 0
        assert counts[Code.GET_BROKER_CLUSTER_INFO] <= 6, "only the owner reads the lists"
        assert [await groups.status(name) for name in names] == before


async def test_a_waiting_fetch_does_not_delay_the_owners_stop(tmp_path):
    async with broker_groups(tmp_path, A, B) as groups:
        await groups.owner()
        await asyncio.sleep(2)
        async with asyncio.timeout(0.5):
            await groups.running.pop(A)[f"{A}-0"].stop()


# --- moving -----------------------------------------------------------------------------------


async def test_a_move_keeps_the_rows_and_can_be_repeated(tmp_path):
    async with broker_groups(tmp_path, A, B, C) as groups:
        await groups.owner()
        await put(groups, A, "k")
        await groups.admin.catalog().move(C)
        epoch = (await groups.status(C)).promise
        await groups.admin.catalog().move(C)
        assert await groups.owner() == C
        copies = (await groups.admin.catalog().show()).found
        assert {it.status.promise for it in copies.values()} == {epoch}
        assert copies[B].members == dict.fromkeys((A, B, C), MemberState.ACTIVE)
        assert await value(groups, B, "k") == b"v"


@pytest.mark.parametrize("lead_ms", [0, 1, 2, 3, 4, 6, 8, 12])
async def test_of_two_take_overs_at_once_one_wins(tmp_path, lead_ms):
    async with broker_groups(tmp_path, A, B, C) as groups:
        await groups.owner()
        catalogs = [await groups.catalog(name) for name in (A, B, C)]

        async def move(name, delay_ms):
            await asyncio.sleep(delay_ms / 1000)
            with contextlib.suppress(BrokerResponseError):
                await groups.admin.catalog().move(name)

        moves = asyncio.gather(move(C, 0), move(B, lead_ms))
        while not moves.done():
            assert sum(each.peers.status().is_owner for each in catalogs) <= 1
            await asyncio.sleep(0.0002)
        await moves
        assert await groups.owner() in (B, C)


@pytest.mark.parametrize("victim", [A, B])
@pytest.mark.parametrize("step", range(1, 7))
async def test_a_move_survives_a_failover_after_each_step(tmp_path, monkeypatch, victim, step):
    """The steps are B's delta, three promises, B's new epoch, and a snapshot for another."""
    async with broker_groups(tmp_path, A, B, C, replicas=3) as groups:
        await groups.owner()
        commit, steps, failed = Peers.commit, [], asyncio.Event()

        async def commit_and_fail(peers, command):
            try:
                return await commit(peers, command)
            finally:  # also if the step has restarted the leader's task
                steps.append(command)
                if len(steps) == step:
                    failing.append(asyncio.create_task(groups.kill_leader(victim)))
                    failed.set()

        failing: list[asyncio.Task[None]] = []
        await put(groups, A, "k")
        monkeypatch.setattr(Peers, "commit", commit_and_fail)
        with contextlib.suppress(DLedgerError):
            await groups.admin.catalog().move(B)
        await until(failed.is_set, lambda: steps)
        await asyncio.gather(*failing)
        owner = await groups.owner()
        assert owner == B or step == 1, "a promise is kept"
        assert await value(groups, owner, "k") == b"v"


async def test_silence_moves_nothing_but_is_reported(tmp_path):
    async with broker_groups(tmp_path, A, B, C) as groups:
        await groups.owner()
        before = await groups.status(B)
        await groups.stop(A)
        await asyncio.sleep(30)
        assert not await findings(groups, B)
        await asyncio.sleep(40)
        (text,) = await findings(groups, B)
        assert f"{A}, is unavailable" in text
        with pytest.raises(BrokerResponseError, match=f"take-over needs {A}"):
            await groups.admin.catalog().move(B)
        assert await groups.status(B) == before
        await groups.start(A)
        await asyncio.sleep(10)
        assert not await findings(groups, B)
        assert await groups.owner() == A


async def test_a_move_that_cannot_finish_leaves_the_owner(tmp_path):
    async with broker_groups(tmp_path, A, B, C) as groups:
        await groups.owner()
        await groups.stop(C)
        with pytest.raises(BrokerResponseError, match=C):
            await groups.admin.catalog().move(B)
        assert (await groups.status(A)).is_owner


async def test_a_skipped_owner_follows_when_it_returns(tmp_path):
    async with broker_groups(tmp_path, A, B, C) as groups:
        await groups.owner()
        await groups.stop(B, C)
        await put(groups, A, "lost")
        await groups.stop(A)
        await groups.start(B, C)
        await asyncio.sleep(3)
        with pytest.raises(InvalidParameterError, match="force"):
            await groups.admin.catalog().move(B, without=[A])
        await groups.admin.catalog().move(B, force=True, without=[A])
        await groups.start(A)
        assert await (await groups.catalog(A)).write(Change({"k": b"v"})) is Outcome.NOT_OWNER
        assert await groups.owner() == B
        assert await value(groups, A, "lost") is None


# --- recovery ---------------------------------------------------------------------------------


@pytest.mark.parametrize("loss", ["generation", "older files", "all files"])
async def test_an_owner_that_has_lost_entries_takes_the_greatest_copy(tmp_path, loss):
    async with broker_groups(tmp_path, A, B, C) as groups:
        await groups.owner()
        before, data, saved = await groups.status(A), tmp_path / f"{A}-0", tmp_path / "saved"
        await groups.stop(A, B)
        shutil.copytree(data, saved)
        await groups.start(A)
        await put(groups, A, "k")
        await groups.owner(A, C)
        await groups.stop(A, C)
        shutil.rmtree(data)
        if loss != "all files":
            saved.rename(data)
        await groups.start(A)
        if loss == "generation":  # as after a restore or a forced switch
            await (await groups.leader(A)).raft.submit(encode_entry(RewindConsumers(1)))
            assert not (await groups.status(A)).is_owner
        await groups.start(B, C)
        assert await groups.owner() == A
        after = await groups.status(A)
        assert after.promise > before.promise and after.catalog_id == before.catalog_id
        assert await value(groups, B, "k") == b"v"


async def test_a_forgotten_owner_is_replaced_and_follows_when_it_returns(tmp_path):
    async with broker_groups(tmp_path, A, B, C) as groups:
        await groups.owner()
        await groups.admin.create_topic("t")
        await groups.stop(A)
        await asyncio.sleep(1)
        await groups.admin.forget(A)
        owner = await groups.owner()
        await has_state(groups, owner, A, MemberState.FORGOTTEN)
        await groups.start(A)
        await asyncio.sleep(3)
        assert await groups.owner() == owner
        with pytest.raises(BrokerResponseError, match="was forgotten"):
            await groups.admin.catalog().move(A)
        await join(groups.admin, A, print, topics=True)
        await has_state(groups, owner, A, MemberState.ACTIVE)


async def test_the_owner_marks_a_forgotten_member_and_a_move_skips_it(tmp_path):
    async with broker_groups(tmp_path, A, B, C) as groups:
        await groups.owner()
        await groups.stop(C)
        await asyncio.sleep(1)
        await groups.admin.forget(C)
        await has_state(groups, A, C, MemberState.FORGOTTEN)
        await groups.admin.catalog().move(B)
        assert await groups.owner() == B


async def test_a_retired_owner_is_replaced_while_it_runs(tmp_path):
    async with broker_groups(tmp_path, A, B, C) as groups:
        await groups.owner()
        await put(groups, A, "k")
        await Retirement(groups.admin, A, print).run(grace_s=0, timeout_s=10)
        owner = await groups.owner()
        assert owner != A and await value(groups, owner, "k") == b"v"
        await has_state(groups, owner, A, MemberState.RETIRED)


async def test_two_catalogs_refuse_each_other_until_one_is_dropped(tmp_path):
    async with broker_groups(tmp_path, A, B) as groups:
        await groups.owner()
        await groups.start(C, nameservers=[])
        await groups.owner(C)
        await put(groups, C, "own")
        await groups.stop(C)
        await groups.start(C)
        await asyncio.sleep(15)
        assert await findings(groups, A) == [f"{A} and {C} have different catalogs"]
        assert (await groups.owner(A, B), await groups.owner(C)) == (A, C)
        assert not await groups.admin.catalog().join(A), "the larger catalog stays"
        await join(groups.admin, C, print, topics=True)
        assert await groups.owner() == A
        assert await value(groups, C, "own") is None
        await asyncio.sleep(2 * FETCH_WAIT_S + 40)
        assert not [text for name in (A, B, C) for text in await findings(groups, name)]


# --- failures and bad input -------------------------------------------------------------------


async def test_a_change_that_the_owner_has_not_confirmed_has_an_unknown_outcome(tmp_path):
    async with broker_groups(tmp_path, A, B) as groups:
        await groups.owner()
        peers = (await groups.catalog(A)).peers
        commit = peers.commit

        async def commit_too_late(step):
            await commit(step)
            raise CommitTimeoutError("no majority in time")

        peers.commit = commit_too_late
        with pytest.raises(DLedgerError, match="no majority in time") as raised:
            await put(groups, B, "k")
        assert await value(groups, A, "k") == b"v" and not raised.value.definite


async def test_a_waiting_fetch_does_not_make_its_connection_look_dead(tmp_path, monkeypatch):
    """Outputs and lookups of ids share the connection, and would fail with it."""
    async with broker_groups(tmp_path, A, B) as groups:
        await groups.owner()
        await asyncio.sleep(10)
        owner, client = await groups.leader(A), (await groups.leader(B))._services.client
        connection = await client.connect(owner.address)
        monkeypatch.setattr(owner._dispatcher, "handle", lambda *_: None)
        with pytest.raises(RequestTimeoutError):
            await client.request(owner.address, Code.GET_METADATA, timeout_s=1)
        assert not connection.is_closing


async def test_a_take_over_names_the_full_disk_that_stops_it_and_ends_later(tmp_path, monkeypatch):
    async with broker_groups(tmp_path, A, B, C) as groups:
        await groups.owner()
        with monkeypatch.context() as full:
            reserve = mock.Mock(side_effect=DiskFullError("no space"))
            full.setattr((await groups.leader(C)).log, "reserve", reserve)
            with pytest.raises(BrokerResponseError, match=f"{C} is unavailable: no space"):
                await groups.admin.catalog().move(B)
            await asyncio.sleep(20)
            assert reserve.call_count < 100
        assert await groups.owner() == B


@pytest.mark.parametrize("code", [Code.CATALOG_STATUS, Code.CHANGE_CATALOG])
async def test_a_request_that_would_stop_every_leader_is_refused(tmp_path, code):
    """No epoch can follow the last one, and the leader's task decodes the members' rows."""
    async with single_broker(tmp_path) as (broker, client):
        peers = broker._services.catalog.peers
        await until(lambda: peers.status().is_owner)
        own = peers.status()
        request = StatusRequest(Status(name=B, promise=Epoch((1 << 62) - 1, A)))
        if code is Code.CHANGE_CATALOG:
            request = ChangeRequest(replace(own, name=B), Change({f"member/{C}": b"junk"}))
        response = await client.call(code, {"brokerName": A}, encode_body(request))
        assert response.code == ResponseCode.INVALID_PARAMETER
        assert peers.status() == own


async def test_servers_share_the_catalog_under_access_control(tmp_path, monkeypatch, caplog):
    own = tmp_path / "credentials.toml"
    write_credentials(own, make_credentials())
    monkeypatch.setenv("DLEDGER_CREDENTIALS", str(own))
    closed = partial(NameserverConfig, credentials=own, access="reads")
    monkeypatch.setattr("tests.support.broker_groups.NameserverConfig", closed)
    async with broker_groups(tmp_path, A, B, access={"credentials": str(own)}) as groups:
        await groups.owner()
        await groups.admin.catalog().move(B)
        await put(groups, A, "k")
        assert await groups.owner() == B
        assert not [it for it in caplog.records if it.levelno >= logging.WARNING]
