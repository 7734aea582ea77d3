"""Tests of the forwarder's retries, timeouts and outcomes against a scripted leader."""

import asyncio
import contextlib
import dataclasses

import pytest

from broker.activity.statistics import Counters
from broker.forwarding import Forwarder, ForwarderLimits
from broker.tasks import Tasks
from dledger.codes import RequestCode, ResponseCode
from dledger.remoting.client import ClientConfig, RemotingClient
from dledger.remoting.server import RemotingServer
from tests.support.brokers import TestClient
from tests.support.ports import free_ports
from tests.support.waiting import until

pytestmark = pytest.mark.virtual_time

LONG_TIMEOUT_S = 60.0  # longer than any response takes


class View:
    """A fake Raft view whose leader the test sets."""

    is_serving = False
    term = 3

    def __init__(self, leader_id):
        self.leader_id = leader_id


class Leader:
    """A fake leader that records requests and responds according to a script."""

    def __init__(self, script):
        self.script = list(script)
        self.seen = []

    def handle(self, connection, command):
        self.seen.append((command.code, dict(command.ext), command.body))
        self.last = (connection, command)
        action = self.script.pop(0) if self.script else "ok"
        if action == "ok":
            connection.reply(command, 0, {"answer": "1"}, "fine", b"body")
        elif action == "stale":
            ext = {"dlOutcome": "refused", "dlTerm": "2"}
            connection.reply(command, ResponseCode.SERVICE_NOT_AVAILABLE, ext, "not me")
        elif action == "full":
            ext = {"dlOutcome": "refused"}
            connection.reply(command, ResponseCode.SERVICE_NOT_AVAILABLE, ext, "disk full")
        elif action == "drop":
            connection.close("dropped by the script")

    def respond_to_last(self):
        connection, command = self.last
        connection.reply(command, 0, {"answer": "1"}, "fine", b"body")

    def connection_lost(self, connection):
        pass


class Follower:
    def __init__(self):
        self.forwarder = None
        self.here = []

    def handle(self, connection, command):
        try:
            self.forwarder.forward(connection, command)
        except Exception as error:
            connection.reply_error(command, error)

    def handle_here(self, connection, command):
        self.here.append(command.code)
        connection.reply(command, 0, {"here": "1"})

    def connection_lost(self, connection):
        pass


@contextlib.asynccontextmanager
async def forwarding(script=(), leader_id="leader", leader_runs=True, **limits):
    (port,) = free_ports(1)
    address = f"127.0.0.1:{port}"
    leader = Leader(script)
    leader_server = RemotingServer(leader)
    if leader_runs:
        await leader_server.start("127.0.0.1", port)
    follower = Follower()
    server = RemotingServer(follower)
    await server.start("127.0.0.1", 0)
    view, counters, fatal = View(leader_id), Counters(), []
    tasks, remote = Tasks(fatal.append), RemotingClient(ClientConfig(silence_s=0.3))
    settings = {
        "wait_s": LONG_TIMEOUT_S,
        "timeout_s": LONG_TIMEOUT_S,
        "hold_max_s": 20.0,
        "count_max": 10,
        "bytes_max": 1000,
        **limits,
    }
    follower.forwarder = Forwarder(
        view,
        {"": remote},
        tasks,
        replica_id="self",
        address_of={"leader": address, "self": "127.0.0.1:1"}.get,
        handle_here=follower.handle_here,
        counters=counters,
        limits=ForwarderLimits(**settings),
    )
    client = TestClient(f"127.0.0.1:{server.port}")
    try:
        yield client, leader, follower, view
        assert fatal == []
    finally:
        await client.close()
        await server.stop(0)
        await tasks.close()
        await remote.close()
        if leader_runs:
            await leader_server.stop(0)


CODE = RequestCode.QUERY_CONSUMER_OFFSET


def use_long_timeout(follower):
    """Use the long timeout from the next attempt on."""
    forwarder = follower.forwarder
    forwarder._limits = dataclasses.replace(forwarder._limits, timeout_s=LONG_TIMEOUT_S)


def test_requests_and_responses_are_forwarded_unchanged():
    async def run():
        async with forwarding() as (client, leader, _follower, _view):
            answer = await client.call(CODE, {"topic": "t"}, b"asked")
            assert (answer.code, answer.remark, answer.body) == (0, "fine", b"body")
            assert answer.ext["answer"] == "1"
            ((code, ext, body),) = leader.seen
            assert (code, body) == (CODE, b"asked")
            assert ext == {"topic": "t", "dlForwarded": "1"}

    asyncio.run(run())


def test_oneway_requests_are_forwarded():
    async def run():
        async with forwarding() as (client, leader, _follower, _view):
            await client.remoting.send_oneway(client.address, CODE, {"topic": "t"})
            await until(lambda: leader.seen, "the leader got it")

    asyncio.run(run())


def test_a_request_rejected_by_a_stale_leader_is_retried():
    async def run():
        async with forwarding(["stale", "stale"]) as (client, leader, _follower, _view):
            assert (await client.call(CODE)).code == 0
            assert len(leader.seen) == 3

    asyncio.run(run())


def test_a_rejection_by_the_leader_is_returned_to_the_client():
    async def run():
        async with forwarding(["full"]) as (client, leader, _follower, _view):
            answer = await client.call(CODE)
            assert (answer.code, answer.remark) == (14, "disk full")
            assert len(leader.seen) == 1

    asyncio.run(run())


def test_a_lost_response_has_an_unknown_outcome_and_is_not_retried():
    async def run():
        for action in ("drop", "silence"):
            async with forwarding([action], timeout_s=0.4) as (client, leader, _follower, _view):
                answer = await client.call(CODE)
                assert answer.code == ResponseCode.SYSTEM_ERROR
                assert answer.ext["dlOutcome"] == "unknown"
                assert len(leader.seen) == 1

    asyncio.run(run())


MESSAGE = {"b": "t", "i": "UNIQ_KEY\x010123\x02", "dlLanguage": "GO"}


def test_a_send_with_a_message_id_is_retried_at_the_next_leader():
    """The Go client does not retry after an unknown outcome."""

    async def run():
        async with forwarding(["drop"]) as (client, leader, follower, view):
            asking = asyncio.ensure_future(client.call(RequestCode.SEND_MESSAGE_V2, MESSAGE))
            await until(lambda: leader.seen, "the leader was asked")
            view.term += 1
            follower.forwarder.on_leader_changed("leader", view.term)
            assert (await asking).code == 0
            (_, first, _), (_, second, _) = leader.seen
            assert "dlOnce" not in first
            assert second == {**first, "dlOnce": "true"}

    asyncio.run(run())


@pytest.mark.parametrize(
    ("code", "fields"),
    [
        (RequestCode.SEND_MESSAGE, {"topic": "t", "properties": "UNIQ_KEY\x010123\x02"}),
        (RequestCode.ACK_MESSAGE, {"topic": "t", "consumerGroup": "g"}),
    ],
    ids=["a single message of the Go client", "an acknowledgement of a Java client that pops"],
)
def test_requests_that_clients_do_not_retry_go_to_the_next_leader(code, fields):
    """Otherwise the send is duplicated or dropped, and the acked message is redelivered."""

    async def run():
        async with forwarding(["drop"]) as (client, leader, follower, view):
            asking = asyncio.ensure_future(client.call(code, {**fields, "dlLanguage": "GO"}))
            await until(lambda: leader.seen, "the leader was asked")
            view.term += 1
            follower.forwarder.on_leader_changed("leader", view.term)
            answer = await asking
            assert answer.code == 0, answer.remark

    asyncio.run(run())


@pytest.mark.parametrize("change", [{}, {"m": "true"}, {"i": "KEYS\x011\x02"}, {"dlLanguage": ""}])
def test_a_send_that_could_be_stored_twice_is_not_retried(change):
    """Either the first attempt may still be in flight, or it cannot be deduplicated."""

    async def run():
        async with forwarding(["drop"], wait_s=0.4) as (client, leader, _follower, view):
            fields = {**MESSAGE, **change}
            asking = asyncio.ensure_future(client.call(RequestCode.SEND_MESSAGE_V2, fields))
            await until(lambda: leader.seen, "the leader was asked")
            view.term += bool(change)
            answer = await asking
            assert (answer.code, answer.ext["dlOutcome"]) == (1, "unknown")
            assert len(leader.seen) == 1

    asyncio.run(run())


def test_a_request_to_a_silent_leader_fails_when_the_leader_changes():
    """A suspended process never responds, so the client must not wait for the timeout."""

    async def run():
        async with forwarding(["silence"]) as (client, leader, follower, view):
            asking = asyncio.ensure_future(client.call(CODE))
            await until(lambda: leader.seen, "the leader was asked")
            view.leader_id = "self"
            follower.forwarder.on_leader_changed("self", 4)
            answer = await asyncio.wait_for(asking, LONG_TIMEOUT_S / 2)
            assert answer.code == ResponseCode.SYSTEM_ERROR
            assert answer.ext["dlOutcome"] == "unknown"

    asyncio.run(run())


def test_a_late_response_from_the_previous_leader_is_accepted():
    async def run():
        async with forwarding(["silence"]) as (client, leader, follower, view):
            asking = asyncio.ensure_future(client.call(CODE))
            await until(lambda: leader.seen, "the leader was asked")
            view.leader_id = "self"
            follower.forwarder.on_leader_changed("self", 4)
            leader.respond_to_last()
            assert (await asking).code == 0

    asyncio.run(run())


@pytest.mark.parametrize(
    ("code", "field"),
    [(RequestCode.PULL_MESSAGE, "suspendTimeoutMillis"), (RequestCode.POP_MESSAGE, "pollTime")],
)
def test_a_long_poll_extends_the_forwarding_timeout(code, field):
    async def run():
        async with forwarding(["silence"], timeout_s=0.05) as (client, leader, _follower, _view):
            asking = asyncio.ensure_future(client.call(code, {field: "15000"}))
            await until(lambda: leader.seen, "the leader was asked")
            await asyncio.wait({asking}, timeout=0.2)  # longer than the normal timeout
            leader.respond_to_last()
            assert (await asking).code == 0

    asyncio.run(run())


def test_a_pull_is_retried_when_the_leader_is_lost():
    async def run():
        script = ["drop", "silence"]
        async with forwarding(script, timeout_s=0.4) as (client, leader, follower, _view):
            asking = asyncio.ensure_future(client.call(RequestCode.PULL_MESSAGE))
            await until(lambda: len(leader.seen) == 2, "the second one is silent")
            use_long_timeout(follower)
            assert ((await asking).code, len(leader.seen)) == (0, 3)

    asyncio.run(run())


def test_long_polls_leave_capacity_for_other_requests():
    async def run():
        async with forwarding(["silence"] * 2, count_max=2) as (client, leader, _follower, _view):
            pull = {"suspendTimeoutMillis": "20000"}
            waiting = [
                asyncio.ensure_future(client.call(RequestCode.PULL_MESSAGE, pull)) for _ in range(2)
            ]
            await until(lambda: len(leader.seen) == 2, "the pulls wait at the leader")
            assert (await client.call(RequestCode.PULL_MESSAGE)).code == ResponseCode.SYSTEM_BUSY
            assert (await client.call(CODE)).code == 0
            for task in waiting:
                task.cancel()

    asyncio.run(run())


def test_a_silent_connection_to_the_leader_is_reopened():
    async def run():
        async with forwarding(["silence"], timeout_s=0.4) as (client, leader, follower, _view):
            assert (await client.call(CODE)).ext["dlOutcome"] == "unknown"
            use_long_timeout(follower)
            silent = leader.last[0]
            assert (await client.call(CODE)).code == 0
            assert leader.last[0] is not silent

    asyncio.run(run())


def test_without_a_leader_the_rejection_is_definite():
    async def run():
        for options in ({"leader_id": None}, {"leader_runs": False}, {"leader_id": "self"}):
            async with forwarding(**options, wait_s=0.4) as (client, _leader, _follower, _view):
                answer = await client.call(CODE)
                assert answer.code == ResponseCode.SERVICE_NOT_AVAILABLE
                assert answer.ext["dlOutcome"] == "refused"
                assert answer.ext["dlTerm"] == "3"

    asyncio.run(run())


def test_a_leader_found_in_time_gets_the_request():
    async def run():
        async with forwarding(leader_id=None) as (client, leader, follower, view):
            asked = asyncio.create_task(client.call(CODE))
            await until(lambda: follower.forwarder._count == 1, "the request is held")
            view.leader_id = "leader"
            follower.forwarder.on_leader_changed("leader", 4)
            assert (await asked).code == 0
            assert len(leader.seen) == 1

    asyncio.run(run())


def test_a_replica_that_becomes_leader_handles_its_parked_requests():
    async def run():
        async with forwarding(leader_id=None) as (client, _leader, follower, view):
            asked = asyncio.create_task(client.call(CODE))
            await until(lambda: follower.forwarder._count == 1, "the request is held")
            view.is_serving = True
            follower.forwarder.on_serving(4)
            assert (await asked).ext == {"here": "1"}
            assert follower.here == [CODE]
            assert follower.forwarder._count == 0

    asyncio.run(run())


def test_forwarded_and_no_forward_requests_get_the_leader_address():
    async def run():
        async with forwarding() as (client, leader, _follower, _view):
            for name in ("dlForwarded", "dlNoForward"):
                answer = await client.call(CODE, {name: "1"})
                assert answer.code == ResponseCode.SERVICE_NOT_AVAILABLE
                assert answer.ext["dlOutcome"] == "refused"
                assert answer.ext["dlLeader"].startswith("127.0.0.1:")
            assert leader.seen == []

    asyncio.run(run())


def test_parked_requests_are_bounded_in_count_and_bytes():
    async def run():
        async with forwarding(leader_id=None, count_max=2, bytes_max=10) as (
            client,
            _leader,
            follower,
            view,
        ):
            large = await client.call(CODE, None, bytes(11))
            assert (large.code, "forward_bytes_max" in large.remark) == (2, True)
            held = [asyncio.create_task(client.call(CODE)) for _ in range(2)]
            await until(lambda: follower.forwarder._count == 2, "two are held")
            third = await client.call(CODE)
            assert (third.code, "forwards_max" in third.remark) == (2, True)
            assert third.ext["dlOutcome"] == "refused"
            view.leader_id = "leader"
            follower.forwarder.on_leader_changed("leader", 4)
            assert {answer.code for answer in await asyncio.gather(*held)} == {0}

    asyncio.run(run())
