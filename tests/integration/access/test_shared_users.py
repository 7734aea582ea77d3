"""Users, rules and teams as rows of the catalog, with real brokers on virtual time."""

import asyncio
import contextlib
import shutil

import pytest

from broker.access.users import read_rules, read_users
from broker.catalog import access
from broker.catalog.service import Catalog
from broker.replicated.catalog_commands import UpdateCatalog, WriteRows
from broker.replicated.catalog_table import read_rows
from broker.replicated.catalog_topics import COMPLETE, reported_by
from broker.replicated.feature_levels import NEWEST, Level
from broker.replicated.teams import read_teams
from broker.replicated.users import is_following, own_rows
from broker.sites.lost_history import _access_rows
from cli.operations.extend import copy_users, join
from dledger.access.audit import Audit
from dledger.access.credentials import Credentials, make_credentials, write_credentials
from dledger.catalog import NO_EPOCH, Change, Status
from dledger.client.admin.client import AsyncAdmin
from dledger.client.admin.users import UserRule
from dledger.codes import Refusal
from dledger.codes import RequestCode as Code
from dledger.errors import BrokerResponseError, DLedgerError
from dledger.raft.node import RaftNode
from dledger.remoting.bodies.access import UserInfo, encode_access
from tests.support.broker_groups import broker_groups
from tests.support.waiting import until

pytestmark = pytest.mark.virtual_time

A, B, C, *_ = EIGHT = [f"broker-{letter}" for letter in "abcdefgh"]
OLD, NEW = "the first secret", "the second secret"
SEND = UserRule(resource="Topic:t", actions=("Pub",))


@pytest.fixture
def secure(tmp_path, monkeypatch):
    """The settings of a broker with access control. Clients act as the internal user."""
    own = make_credentials()
    write_credentials(tmp_path / "cluster.toml", own)
    other = Credentials(access_key=own.access_key, secret_key=own.secret_key, seal_key=b"k" * 32)
    write_credentials(tmp_path / "other-key.toml", other)
    monkeypatch.setenv("DLEDGER_CREDENTIALS", str(tmp_path / "cluster.toml"))
    return {"access": {"credentials": str(tmp_path / "cluster.toml")}}


@pytest.fixture
def levels(monkeypatch):
    """The broker groups that are held below the newest feature level."""
    held = {}
    level = property(lambda node: held.get(node.replica_id.removesuffix("-0"), NEWEST))
    monkeypatch.setattr(RaftNode, "group_level", level)
    return held


async def rows(groups, name):
    return (await groups.leader(name)).store.rows


async def users(groups, name):
    return set(read_users(await rows(groups, name)))


async def shared(groups, *names):
    """Wait until the broker groups follow the catalog, and have equal rows."""

    async def settled():
        found = [await rows(groups, name) for name in names or groups.running]
        return all(is_following(it) and own_rows(it) == own_rows(found[0]) for it in found)

    await until(settled, "all follow the catalog")


async def access_rows(groups, name):
    [found] = [
        service
        for service in (await groups.leader(name))._services.listeners
        if isinstance(service, access.AccessRows)
    ]
    return found


async def obstacle(groups, name):
    return (await access_rows(groups, name)).obstacle


async def create_at(groups, name, user, secret=OLD):
    """Create a user as `mqadmin -b` does."""
    body = encode_access(UserInfo(name=user, secret=secret))
    await groups.admin._session.call_leader(name, Code.AUTH_CREATE_USER, {"username": user}, body)


async def delete_at(groups, name, user):
    await groups.admin._session.call_leader(name, Code.AUTH_DELETE_USER, {"username": user})


@contextlib.asynccontextmanager
async def cluster(directory, *names, **options):
    """Yield broker groups that share the user `ann`."""
    async with broker_groups(directory, *names, **options) as groups:
        assert await groups.owner() == A
        await groups.admin.users().create("ann", OLD)
        await shared(groups)
        yield groups


def admin_as(groups, name, secret):
    return AsyncAdmin(nameserver=groups.addresses[0], access_key=name, secret_key=secret)


# --- changes ----------------------------------------------------------------------------------


async def test_a_change_that_is_sent_to_eight_broker_groups_is_made_once(
    tmp_path, secure, monkeypatch
):
    async with cluster(tmp_path, *EIGHT, **secure) as groups:
        people, teams, records = groups.admin.users(), groups.admin.teams(), []
        monkeypatch.setattr(Audit, "changed", lambda *args, **_: records.append(args[-1]))
        owned = await rows(groups, A)  # the first reports change the catalog too
        await until(lambda: all(reported_by(owned, COMPLETE, name) for name in EIGHT))
        for change in (
            lambda: people.create("bob", OLD),
            lambda: people.grant("bob", [SEND]),
            lambda: people.add("bob", [UserRule(resource="Topic:t", actions=("Sub",))]),
            lambda: people.update("bob", secret=NEW, grace_ms=60_000),
            lambda: people.update("bob", secret=OLD),
            lambda: people.update("bob", is_enabled=False),
            lambda: people.revoke("bob", "Topic:t"),
            lambda: people.delete("bob"),
            lambda: teams.set("shop"),
            lambda: teams.delete("shop"),
        ):
            before = (await groups.status(A)).version.sequence, own_rows(await rows(groups, A))
            records.clear()
            await change()
            found = [own_rows(await rows(groups, name)) for name in EIGHT]
            assert found == [found[0]] * 8 and found[0] != before[1]
            assert (await groups.status(A)).version.sequence == before[0] + 1
            assert len(records) == 1
        await asyncio.sleep(61)
        with pytest.raises(BrokerResponseError, match="there is no user bob"):
            await people.delete("bob")


async def test_concurrent_changes_all_take_effect(tmp_path, secure):
    async with cluster(tmp_path, *EIGHT, **secure) as groups:
        rules = [UserRule(resource=f"Topic:t{number}", actions=("Pub",)) for number in range(20)]
        await asyncio.gather(*(groups.admin.users().grant("ann", [rule]) for rule in rules))
        for name in EIGHT:
            assert len(read_rules(await rows(groups, name))["ann"]) == 20


async def test_a_user_changes_and_deletes_itself(tmp_path, secure):
    async with cluster(tmp_path, *EIGHT, **secure) as groups:
        await groups.admin.users().create("boss", OLD, is_super=True)
        async with admin_as(groups, "boss", OLD) as admin:
            await admin.users().update("boss", secret=NEW)
        async with admin_as(groups, "boss", NEW) as admin:

            async def delete(name, delay_s):
                await asyncio.sleep(delay_s)  # as for a slow login
                await admin._session.call_leader(name, Code.AUTH_DELETE_USER, {"username": "boss"})

            await asyncio.gather(*(delete(name, 0.1 * it) for it, name in enumerate(EIGHT)))
        assert [await users(groups, name) for name in EIGHT] == [{"ann"}] * 8


async def test_a_revoked_user_changes_nothing_through_an_outdated_member(
    tmp_path, secure, monkeypatch
):
    async with cluster(tmp_path, A, B, **secure) as groups:
        await groups.admin.users().create("boss", OLD, is_super=True)
        await groups.stop(B)
        await delete_at(groups, A, "boss")
        monkeypatch.setattr(Catalog, "_follow", lambda *_: asyncio.sleep(1000))
        await groups.start(B, **secure)
        assert "boss" in await users(groups, B)
        async with admin_as(groups, "boss", OLD) as admin:
            body = encode_access(UserInfo(name="eve", secret=OLD))
            with pytest.raises(DLedgerError, match="boss"):
                await admin._session.call_leader(
                    B, Code.AUTH_CREATE_USER, {"username": "eve"}, body
                )
        assert await users(groups, A) == await users(groups, B) == {"ann"}


# --- outages ----------------------------------------------------------------------------------


@pytest.mark.parametrize("is_restored", [False, True])
async def test_a_revocation_reaches_a_broker_group_that_returns(tmp_path, secure, is_restored):
    async with cluster(tmp_path, A, B, C, **secure) as groups:
        name = A if is_restored else C
        await groups.stop(name)
        if is_restored:  # the owner loses the change itself
            shutil.copytree(data := tmp_path / f"{A}-0", tmp_path / "saved")
            await groups.start(A, **secure)
            await groups.owner()
        else:
            await groups.admin.find_unavailable()
        await groups.admin.users().delete("ann")
        await groups.admin.teams().set("shop")
        if is_restored:
            await groups.stop(A)
            shutil.rmtree(data)
            shutil.copytree(tmp_path / "saved", data)
        await groups.start(name, **secure)
        await groups.owner()
        await shared(groups)
        assert not await users(groups, name)
        assert [team.name for team in read_teams(await rows(groups, name))] == ["shop"]
        async with admin_as(groups, "ann", OLD) as admin:
            with pytest.raises(DLedgerError, match="ann"):
                await admin._session.call_leader(name, Code.AUTH_LIST_USER)


@pytest.mark.parametrize("crashed_count", [2, 3])
async def test_the_error_names_the_command_that_allows_a_lockout(tmp_path, secure, crashed_count):
    async with cluster(tmp_path, A, B, replicas=3, **secure) as groups:
        for number in range(crashed_count):
            await groups.running[A].pop(f"{A}-{number}").crash()
        await asyncio.sleep(5)
        with pytest.raises(DLedgerError, match=f"move {B} --force --without {A}`") as refused:
            await delete_at(groups, B, "ann")
        assert refused.value.refusal is Refusal.NO_CATALOG_OWNER
        await groups.admin.catalog().move(B, force=True, without=[A])
        await delete_at(groups, B, "ann")
        assert not await users(groups, B)
        await groups.start(A, **secure)
        await shared(groups)
        assert not await users(groups, A)


async def test_an_owner_that_hangs_is_named_in_time(tmp_path, secure, monkeypatch):
    async with cluster(tmp_path, A, B, **secure) as groups:
        monkeypatch.setattr(Catalog, "wait_for_news", lambda *_: asyncio.sleep(1000))
        async with AsyncAdmin(nameserver=groups.addresses[0]) as admin:
            with pytest.raises(DLedgerError, match=f"--without {A}"):
                await admin._session.call_leader(B, Code.AUTH_DELETE_USER, {"username": "ann"})


async def test_a_single_broker_group_needs_no_nameserver_and_no_catalog(tmp_path, secure):
    async with broker_groups(tmp_path, A, **secure) as groups:
        await groups.owner()
        await create_at(groups, A, "ann")
        await asyncio.sleep(5)
        await groups.nameservers[0].stop()
        await (await groups.catalog(A)).peers.promise_own_epoch()  # as after a restore
        await delete_at(groups, A, "ann")
        assert not (await groups.status(A)).is_owner
        assert not await users(groups, A) and not read_rows(await rows(groups, A), "access")


# --- publishing and following -----------------------------------------------------------------


@pytest.mark.parametrize("delay_s", [0, 0.05, 0.3, 1, 3])
async def test_users_can_be_changed_in_the_first_seconds(tmp_path, secure, delay_s):
    async with broker_groups(tmp_path, *EIGHT[:4], **secure) as groups:
        for name in groups.running:
            await groups.leader(name)

        async def are_registered():
            return len((await groups.admin.cluster()).brokers) == 4

        await until(are_registered)
        await asyncio.sleep(delay_s)
        people = groups.admin.users()
        for name in ("ann", "bob"):
            await people.create(name, OLD)
            await people.grant(name, [SEND])
            await people.update(name, secret=NEW, grace_ms=60_000)
        await people.delete("bob")
        assert [(it.name, it.missing) for it in await people.list()] == [("ann", ())]
        await shared(groups)
        assert await users(groups, B) == {"ann"}


async def test_an_upgrade_merges_nothing(tmp_path, secure, levels):
    levels.update(dict.fromkeys((A, B, C), Level.DATA_IN_LOG))
    async with broker_groups(tmp_path, A, B, C, **secure) as groups:
        await asyncio.sleep(5)
        await groups.admin.users().create("ann", OLD)
        await groups.admin.users().update("ann", secret=NEW, grace_ms=600_000)
        await create_at(groups, C, "eve")
        levels.clear()
        await shared(groups, A, B)
        await groups.admin.users().create("bob", OLD)
        await copy_users(groups.admin, B, print)
        await asyncio.sleep(5)
        assert await users(groups, A) == await users(groups, B) == {"ann", "bob"}
        assert await users(groups, C) == {"ann", "bob", "eve"}
        assert "differ" in await obstacle(groups, C)
        await delete_at(groups, C, "eve")
        await shared(groups)
        assert not await obstacle(groups, C)


async def test_another_secret_is_a_difference(tmp_path, secure, levels):
    levels.update(dict.fromkeys((A, B), Level.DATA_IN_LOG))
    async with broker_groups(tmp_path, A, B, **secure) as groups:
        await asyncio.sleep(5)
        await create_at(groups, A, "ann", OLD)
        await create_at(groups, B, "ann", NEW)
        levels.clear()
        await groups.owner()
        await asyncio.sleep(5)
        assert "differ" in await obstacle(groups, B)
        await groups.admin.users().update("ann", secret=NEW)
        await shared(groups)


async def test_a_new_founder_gets_all_users_of_the_others(tmp_path, secure, levels, monkeypatch):
    monkeypatch.setattr(access, "PAGE_BYTES_MAX", 2000)
    levels[B] = Level.DATA_IN_LOG
    async with broker_groups(tmp_path, B, **secure) as groups:
        await asyncio.sleep(5)
        for name in (names := {f"user{number}" for number in range(20)}):
            await create_at(groups, B, name)
        await groups.start(A, **secure)
        levels.clear()
        assert await groups.owner() == A
        await shared(groups)
        assert await users(groups, A) == names


async def test_a_member_with_topics_and_no_users_follows_only_after_add(tmp_path, secure, levels):
    levels.update(dict.fromkeys((A, B), Level.DATA_IN_LOG))
    async with broker_groups(tmp_path, A, B, **secure) as groups:
        await asyncio.sleep(5)
        await groups.admin.create_topic("t")
        await create_at(groups, A, "ann")
        levels.clear()
        await groups.owner()
        await asyncio.sleep(5)
        assert not await users(groups, B)
        await copy_users(groups.admin, B, print)
        await shared(groups)


async def test_a_member_with_another_key_takes_no_secrets(tmp_path, secure):
    async with cluster(tmp_path, A, B, **secure) as groups:
        other = {"access": {"credentials": str(tmp_path / "other-key.toml")}}
        await groups.start(C, **other)
        await groups.owner()
        await asyncio.sleep(5)
        assert not await users(groups, C) and "seal_key" in await obstacle(groups, C)

        await delete_at(groups, A, "ann")  # without users, the key can be replaced
        await shared(groups, A, B)
        await groups.stop(A, B)
        await groups.start(A, B, **other)
        await asyncio.sleep(10)
        await groups.admin.users().create("bob", OLD)
        await shared(groups)
        assert await users(groups, C) == {"bob"}


async def test_access_control_is_turned_on_later(tmp_path, secure):
    async with broker_groups(tmp_path, A, B) as groups:
        await groups.owner()
        await groups.admin.teams().set("shop")
        await shared(groups)
        await groups.stop(A, B)
        await groups.start(A, B, **secure)
        await asyncio.sleep(15)
        await create_at(groups, B, "ann")
        await shared(groups)
        assert await users(groups, A) == {"ann"}


async def test_a_member_that_drops_its_catalog_keeps_its_users(tmp_path, secure):
    async with cluster(tmp_path, A, B, **secure) as groups:
        await groups.stop(A)
        catalog = await groups.catalog(B)
        await catalog.copier.join(Status(name=C))
        assert await users(groups, B) == {"ann"} and not is_following(await rows(groups, B))


async def test_add_gives_a_new_broker_group_the_users_and_teams(tmp_path, secure):
    async with broker_groups(tmp_path, A, **secure) as groups:
        await groups.owner()
        await groups.admin.users().create("boss", OLD, is_super=True)
        await groups.admin.teams().set("shop")
        await groups.start(B, **secure)
        await groups.owner()
        async with admin_as(groups, "boss", OLD) as admin:
            await copy_users(admin, B, print)
            await join(admin, B, print, topics=True)
        await shared(groups)
        assert len(own_rows(await rows(groups, B))) == 2


def test_a_forced_switch_lists_the_lost_changes_of_the_owner():
    def lost(values):
        return _access_rows(UpdateCatalog(WriteRows(NO_EPOCH, Change(values))))

    assert lost({"access/uann": None, "access-change": b"x"}) == [(b"uann", None)]
    assert not lost({"access/uann": b"x", "access-publication": b"x"})


@contextlib.asynccontextmanager
async def upgraded(directory, secure, levels, **found):
    """Yield broker groups with a topic and these users, of which the first has published its."""
    names = [f"broker-{letter}" for letter in found]
    levels.update(dict.fromkeys(names, Level.DATA_IN_LOG))
    async with broker_groups(directory, *names, **secure) as groups:
        await asyncio.sleep(5)
        await groups.admin.create_topic("t")
        for name, people in zip(names, found.values(), strict=True):
            for user in people:
                await create_at(groups, name, user)
        async with contextlib.AsyncExitStack() as held:
            for name in names[1:]:
                await held.enter_async_context((await access_rows(groups, name))._lock)
            levels.clear()
            await groups.owner()
            await shared(groups, A)
        await asyncio.sleep(5)
        yield groups


async def test_add_copies_the_users_to_a_publisher_that_has_none(tmp_path, secure, levels):
    async with upgraded(tmp_path, secure, levels, a=[], b=["ann"]) as groups:
        await copy_users(groups.admin, A, print)
        assert await users(groups, A) == {"ann"}
        await shared(groups)


async def test_users_that_nobody_follows_do_not_reach_a_new_broker_group(tmp_path, secure, levels):
    async with upgraded(tmp_path, secure, levels, a=["eve"], b=["ann"], c=["ann"]) as groups:
        await groups.stop(A)
        await asyncio.sleep(5)
        await groups.admin.forget(A)
        await groups.owner()
        await asyncio.sleep(15)
        await groups.start("broker-d", **secure)
        await shared(groups, "broker-d")
        assert await users(groups, "broker-d") == {"ann"}
        await shared(groups)


async def test_an_owner_without_access_control_grants_nothing_elsewhere(tmp_path, secure):
    async with cluster(tmp_path, A, B, **secure) as groups:
        await groups.stop(A)
        await groups.start(A)
        await asyncio.sleep(10)
        with pytest.raises(DLedgerError, match="has no access control"):
            await delete_at(groups, B, "ann")  # the owner cannot tell who has sent that
        body = encode_access(UserInfo(name="ann", type="Super"))
        await groups.admin._session.call_leader(A, Code.AUTH_UPDATE_USER, {"username": "ann"}, body)
        await asyncio.sleep(10)
        assert not read_users(await rows(groups, B))["ann"].is_super
        assert "differ" in await obstacle(groups, B)


async def test_teams_stay_shared_after_access_control_is_turned_off(tmp_path, secure):
    async with cluster(tmp_path, A, B, C, **secure) as groups:
        await groups.stop(A, B, C)
        await groups.start(A, B, C)
        await asyncio.sleep(10)
        await groups.admin.teams().set("shop")
        await groups.admin.users().delete("ann")
        await shared(groups)
        assert [*own_rows(await rows(groups, C))] == [b"tshop"]


async def test_the_owner_refuses_rows_that_would_stop_the_replicas(tmp_path, secure):
    async with cluster(tmp_path, A, B, **secure) as groups:
        catalog = await groups.catalog(B)
        for values in (
            {"access/tshop": b"\xc1"},
            {"access/rann": b"\x01"},
            {"access/ubob": b"\x01"},
            {"access/ubob": own_rows(await rows(groups, B))[b"uann"]},
            {"access/ubob": b"\x91\x90"},  # no secret
            {"access/": b"\x01"},
            {"access-publication": b"\x01"},
            {"access-change": b"\x01"},
        ):
            with pytest.raises(DLedgerError, match="is invalid"):
                await catalog.change(Change({"access-change": b"\x80", **values}))
        await groups.admin.users().delete("ann")
