"""Clients that reach a nameserver which has missed a forced switch."""

import asyncio
from types import SimpleNamespace

import pytest

from dledger.client.cluster.nameservers import Nameservers
from dledger.client.cluster.session import ClientSession
from dledger.client.config import SessionConfig
from dledger.clock import SystemClock
from dledger.codes import EXT_GENERATIONS, RequestCode, ResponseCode
from dledger.errors import ConnectFailedError, DLedgerError
from dledger.group_origin import (
    ForcedSwitch,
    Generation,
    GroupOrigin,
    LogPosition,
    encode_generations,
    encode_origin,
)
from dledger.remoting.client import RemotingClient
from dledger.remoting.nameserver_headers import RegisterBrokerHeader
from dledger.testing import LocalCluster
from tests.integration.sites.test_forced_switch import lose_east


@pytest.fixture(scope="module")
def clusters():
    """A broker group after a forced switch, and one that stands for its cut-off former site."""
    with LocalCluster(replicas=1, sites=["east", "west"]) as new, LocalCluster(replicas=1) as old:
        for cluster in (new, old):
            cluster.create_topic("t", queue_count=1)
        new.wait_until_replicated()
        lose_east(new)
        yield new, old


def run(clusters, check, *, starts_at=0):
    """Pass `check` a session that has used one site, and the targets of its two nameservers."""
    used, old = clusters[starts_at], clusters[1]
    targets = {"first:1": used.nameserver, "second:1": old.nameserver}

    async def main():
        session = ClientSession(SessionConfig(), list(targets), SystemClock())
        request = session.remoting.request

        async def redirected(address, *arguments, **options):
            if (target := targets.get(address, address)) is None:
                raise ConnectFailedError("down")
            return await request(target, *arguments, **options)

        session.remoting.request = redirected
        await session.start()
        try:
            assert await leader(session) == used.address(used.leader())
            await check(session, targets)
        finally:
            await session.close()

    asyncio.run(main())


async def leader(session):
    return (await session.route("t", refresh=True)).groups["broker-a"][0]


def test_a_client_does_not_go_back_to_the_old_site(clusters):
    async def check(session, targets):
        targets["first:1"] = None
        assert await leader(session) == clusters[0].address("broker-a-1")
        with pytest.raises(ConnectFailedError, match="second:1 has missed a forced switch"):
            await session.cluster_info()
        targets["first:1"] = clusters[0].nameserver
        assert await leader(session) == clusters[0].address("broker-a-1")

    run(clusters, check)


def test_a_client_accepts_a_broker_group_that_all_nameservers_list_as_new(clusters):
    async def check(session, targets):
        targets["first:1"] = clusters[1].nameserver
        assert await leader(session) == clusters[1].address("broker-a-0")

    run(clusters, check)


def test_a_late_response_of_the_old_leader_does_not_take_a_client_back(clusters):
    new, old = clusters

    async def check(session, targets):
        async def overtaken(*arguments, **options):
            response = await session.request_leader(*arguments, **options)
            targets["first:1"] = new.nameserver
            await leader(session)
            return response

        code, fields = RequestCode.GET_MAX_OFFSET, {"topic": "t", "queueId": 0}
        await session.call_leader("broker-a", code, fields, first_attempt=overtaken)
        state = session.routes.leader_state("broker-a")
        assert state.leader == new.address("broker-a-1")
        assert old.address("broker-a-0") not in state.addresses

    run(clusters, check, starts_at=1)


def test_a_client_does_not_stay_with_an_old_nameserver_that_lacks_a_topic(clusters):
    clusters[0].create_topic("new", queue_count=1)

    async def check(session, targets):
        targets["first:1"] = None
        with pytest.raises(DLedgerError):
            await session.route("new")
        targets["first:1"] = clusters[0].nameserver
        assert await session.route("new", refresh=True)

    run(clusters, check)


@pytest.mark.parametrize(
    ("directories", "is_accepted"),
    [({0: "a", 2: "c"}, False), ({0: "restored again"}, True), ({2: "c"}, True)],
)
async def test_a_voter_that_was_restored_last_does_not_outrank_a_forced_switch(
    west_nameserver, directories, is_accepted
):
    switch = ForcedSwitch(50, LogPosition(2, 9, 9), 0, ("a", "b"))
    origins = (
        GroupOrigin("id", {0: "a", 1: "b"}, 1, 1, (switch,)),
        GroupOrigin("id", directories, 2),
    )
    client = RemotingClient()
    try:
        for number, origin in enumerate(origins, 1):
            header = RegisterBrokerHeader(
                broker_name="g",
                broker_address=f"127.0.0.1:{number}",
                cluster_name="c",
                broker_id=0,
                term=3,
                origin=encode_origin(origin),
            )
            code = RequestCode.REGISTER_BROKER
            response = await client.request(west_nameserver, code, header, b"{}")
            assert (response.code == ResponseCode.SUCCESS) == (number == 1 or is_accepted)
    finally:
        await client.close()


async def test_a_client_prefers_a_forced_switch_to_a_voter_that_was_restored_last():
    west = Generation(1, 50, "id", {0: "a", 1: "b"})
    listed = {"east:1": Generation(2, 0, "id", {0: "a", 2: "c"})}

    async def request(address, code, ext, body):
        if address not in listed:
            raise ConnectFailedError("down")
        ext = {EXT_GENERATIONS: encode_generations({"g": listed[address]})}
        return SimpleNamespace(code=ResponseCode.SUCCESS, ext=ext)

    nameservers = Nameservers(["east:1", "west:1"], SimpleNamespace(request=request))
    code = RequestCode.GET_BROKER_CLUSTER_INFO
    await nameservers.request_any(code)
    east, listed = listed, {"west:1": west}
    await nameservers.request_any(code)
    listed = east
    with pytest.raises(ConnectFailedError, match="east:1 has missed a forced switch"):
        await nameservers.request_any(code)
