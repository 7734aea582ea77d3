"""Tests of the broker's Prometheus metrics and their HTTP server."""

import asyncio
import math

import pytest

from broker.monitoring.metrics import QUEUES_AT_ONCE, SAMPLES_AT_ONCE, BrokerMetrics
from broker.monitoring.metrics_server import HEAD_BYTES_MAX, MetricsServer
from dledger.attributes import QUOTA_MESSAGES
from dledger.codes import RequestCode
from dledger.errors import ConfigError
from dledger.remoting.bodies.migration import encode_body
from dledger.runtime.private_files import write_atomic, write_file
from dledger.teams import TeamChange
from tests.support.brokers import TestClient as Client
from tests.support.brokers import broker_group, serving_leader, single_broker
from tests.support.clocks import FreezableClock
from tests.support.metrics import http, scrape
from tests.support.waiting import until

pytestmark = pytest.mark.steady_time


def test_metrics_reflect_sends_pulls_and_lag(tmp_path):
    async def run():
        clock = FreezableClock()
        async with single_broker(tmp_path, metrics_port=0, clock=clock) as (broker, client):
            await client.create_topic("t", queues=1)
            for _ in range(3):
                assert (await client.send("t", b"12345")).code == 0
            clock.hold()
            clock.advance(1)  # otherwise the message age can be 0 on a fast machine
            assert (await client.pull("t", group="g")).code == 0
            place = {"consumerGroup": "g", "topic": "t", "queueId": 0, "commitOffset": 2}
            assert (await client.call(RequestCode.UPDATE_CONSUMER_OFFSET, place)).code == 0
            found = await scrape(broker.metrics_port)
            topic, both = (("topic", "t"),), (("group", "g"), ("topic", "t"))
            assert found["dledger_messages_stored_total", topic] == 3
            assert found["dledger_bytes_stored_total", topic] == 15
            assert found["dledger_messages_fetched_total", both] == 3
            assert found["dledger_consumer_lag_messages", both] == 1
            assert found["dledger_consumer_oldest_unconsumed_seconds", both] > 0
            assert found["dledger_send_seconds_count", ()] == 3
            assert found["dledger_send_seconds_bucket", (("le", "+Inf"),)] == 3
            assert found["dledger_send_seconds_sum", ()] > 0
            assert found["dledger_is_leader", ()] == found["dledger_is_serving", ()] == 1
            assert found["dledger_applied_index", ()] == broker.raft.applied_index
            assert found["dledger_memory_bytes", ()] > 1_000_000
            assert found["dledger_certificate_days_left", ()] == math.inf
            assert found["dledger_dead_letters", (("group", "g"),)] == 0
            theirs = await scrape(broker.metrics_port, "/metrics/rocketmq")
            sums = {}
            for (name, labels), value in theirs.items():
                assert dict(labels)["node_type"] == "broker"
                sums[name] = sums.get(name, 0) + value
            assert sums["rocketmq_messages_in_total"] == sums["rocketmq_messages_out_total"] == 3
            assert sums["rocketmq_throughput_in_total"] == 15
            assert sums["rocketmq_consumer_lag_messages"] == 1
            assert sums["rocketmq_consumer_lag_latency_milliseconds"] > 0
            info = [labels for name, labels in found if name == "dledger_broker_info"]
            assert dict(info[0])["replica_id"] == broker.config.replica_id

    asyncio.run(run())


def test_quota_rejections_are_counted(tmp_path):
    async def run():
        clock = FreezableClock()
        async with single_broker(tmp_path, metrics_port=0, clock=clock) as (broker, client):
            await client.create_topic("t", queues=1)
            ext = {
                "topic": "t", "defaultTopic": "", "readQueueNums": 1, "writeQueueNums": 1,
                "perm": 6, "topicFilterType": "SINGLE_TAG", "order": "false",
                "attributes": f"+{QUOTA_MESSAGES}=1",
            }  # fmt: skip
            assert (await client.call(RequestCode.UPDATE_AND_CREATE_TOPIC, ext)).code == 0
            clock.hold()
            assert [(await client.send("t", b"x")).code for _ in range(4)] == [0, 2, 2, 2]
            found = await scrape(broker.metrics_port)
            assert found["dledger_quota_refusals_total", ()] == 3

    asyncio.run(run())


def test_only_the_leader_reports_follower_and_consumer_lag(tmp_path):
    async def run():
        async with broker_group(tmp_path, metrics_port=0) as brokers:
            leader = await serving_leader(brokers)
            client = Client(leader.address)
            await client.create_topic("t", queues=1)
            await client.close()

            async def caught_up():
                found = await scrape(leader.metrics_port)
                lags = [v for (name, _), v in found.items() if "entries_behind" in name]
                return lags == [0.0, 0.0]

            await until(caught_up, "both followers have everything")
            follower = next(broker for broker in brokers.values() if broker is not leader)
            found = await scrape(follower.metrics_port)
            assert found["dledger_is_leader", ()] == 0
            assert not [name for name, _ in found if name == "dledger_consumer_lag_messages"]

    asyncio.run(run())


@pytest.mark.parametrize(
    ("request_", "status"),
    [
        (b"GET / HTTP/1.1\r\n\r\n", "404"),
        (b"POST /metrics HTTP/1.1\r\n\r\n", "405"),
        (b"HEAD /metrics HTTP/1.0\r\n\r\n", "200"),
        (b"GET /metrics?x=1 HTTP/1.1\r\n\r\n", "200"),
        (b"x" * (HEAD_BYTES_MAX + 10), ""),
    ],
)
def test_other_http_requests_get_the_expected_status(tmp_path, request_, status):
    async def run():
        async with single_broker(tmp_path, metrics_port=0) as (broker, _client):
            try:
                head, body = await http(broker.metrics_port, request_)
            except ConnectionResetError:
                head, body = "", ""
            assert head[9:12] == status
            assert bool(body) == (status != "" and not request_.startswith(b"HEAD"))
            assert (await http(broker.metrics_port))[0][9:12] == "200"

    asyncio.run(run())


def test_metrics_require_a_token_and_health_checks_do_not(tmp_path):
    token = tmp_path / "token"
    write_file(token, b"the first token\n")

    async def run():
        settings = {"metrics_port": 0, "metrics_token_file": str(token)}
        async with single_broker(tmp_path, **settings) as (broker, _client):

            async def code(header=b"", path=b"/metrics"):
                request = b"GET %b HTTP/1.1\r\nHost: x\r\n%b\r\n" % (path, header)
                head, body = await http(broker.metrics_port, request)
                assert ("dledger_" in body) == (path == b"/metrics" and head[9:12] == "200")
                return head[9:12]

            for wrong in (
                b"",
                b"Authorization: Bearer\r\n",
                b"Authorization: Bearer another token\r\n",
                b"Authorization: Basic the first token\r\n",
                b"Authorization: Bearer the first token\r\n" * 2,
            ):
                assert await code(wrong) == "401"
            assert await code(b"authorization: bearer the first token\r\n") == "200"
            assert await code(path=b"/live") == await code(path=b"/ready") == "200"
            write_atomic(token, b"the second token")
            assert await code(b"Authorization: Bearer the first token\r\n") == "401"
            assert await code(b"Authorization: Bearer the second token\r\n") == "200"
            write_atomic(token, b"")  # the file is being rewritten
            assert await code(b"Authorization: Bearer the second token\r\n") == "200"

    asyncio.run(run())


@pytest.mark.parametrize(
    ("content", "mode", "why"),
    [(b"a token to read", 0o644, "chmod 600"), (b"short", 0o600, "at least"), (None, 0, "read")],
)
def test_an_unusable_token_file_prevents_startup(tmp_path, content, mode, why):
    token = tmp_path / "token"
    if content is not None:
        token.write_bytes(content)
        token.chmod(mode)

    async def run():
        async with single_broker(tmp_path, metrics_port=0, metrics_token_file=str(token)):
            pass

    with pytest.raises(ConfigError, match=why):
        asyncio.run(run())


async def test_the_lags_in_a_topic_with_many_queues_are_rendered_in_chunks(tmp_path):
    async with single_broker(tmp_path) as (broker, client):
        await client.create_topic("t", queues=QUEUES_AT_ONCE)
        for group in "abc":
            ext = {"consumerGroup": group, "topic": "t", "queueId": 0, "commitOffset": 0}
            assert (await client.call(RequestCode.UPDATE_CONSUMER_OFFSET, ext)).code == 0
        pieces = list(BrokerMetrics(broker._services.context).pieces())
    for name in (b"dledger_consumer_lag_messages{", b"dledger_consumer_oldest_unconsumed_seconds{"):
        assert [piece.count(name) for piece in pieces if name in piece] == [1, 1, 1]


def test_metrics_for_many_topics_are_rendered_in_chunks(tmp_path):
    """A scrape must not block the leader's event loop and delay replication."""
    count = 2 * SAMPLES_AT_ONCE + 1

    async def run():
        async with single_broker(tmp_path, metrics_port=0) as (broker, _client):
            statistics = broker._services.context.statistics
            for number in range(count):
                statistics.stored(f"topic-{number}", 1, 10, 0.001)
            found = await scrape(broker.metrics_port)
            stored = [labels for name, labels in found if name == "dledger_messages_stored_total"]
            assert len(stored) == count
            pieces = list(BrokerMetrics(broker._services.context).pieces())
            assert max(piece.count(b"\n") for piece in pieces) <= SAMPLES_AT_ONCE + 2
            text = b"".join(pieces)
            assert text.count(b"# TYPE dledger_messages_stored_total") == 1

    asyncio.run(run())


def test_other_tasks_run_between_chunks():
    turns = 0

    async def run():
        async def count_iterations():
            nonlocal turns
            while True:
                turns += 1
                await asyncio.sleep(0)

        def pieces():
            for _ in range(50):
                yield b"%d\n" % turns

        server = MetricsServer(pieces)
        await server.start("127.0.0.1", 0)
        others = asyncio.create_task(count_iterations())
        _, body = await http(server.port)
        others.cancel()
        await server.stop()
        assert len(set(body.split())) == 50

    asyncio.run(run())


def test_a_scraper_that_does_not_read_is_disconnected(monkeypatch):
    monkeypatch.setattr("broker.monitoring.metrics_server.REQUEST_S", 0.2)

    async def run():
        server, transports = MetricsServer(lambda: [bytes(8_000_000)]), []
        serve = server._serve

        def note(reader, writer):
            transports.append(writer.transport)
            return serve(reader, writer)

        server._serve = note
        await server.start("127.0.0.1", 0)
        reader, writer = await asyncio.open_connection("127.0.0.1", server.port, limit=1)
        writer.write(b"GET /metrics HTTP/1.1\r\n\r\n")
        await until(lambda: transports and not server._open, "its place is free again")
        (transport,) = transports
        await until(lambda: transport.get_extra_info("socket").fileno() == -1, "it is closed")
        assert transport.get_write_buffer_size() == 0
        writer.close()
        assert not reader.at_eof()
        await server.stop()

    asyncio.run(run())


def test_the_metrics_port_is_optional_and_a_port_in_use_is_an_error(tmp_path):
    async def run():
        async with single_broker(tmp_path / "a") as (broker, _client):
            assert broker.metrics_port == 0
            taken = broker.port
            with pytest.raises(ConfigError, match="metrics_port"):
                async with single_broker(tmp_path / "b", metrics_port=taken):
                    pass

    asyncio.run(run())


async def test_a_team_has_its_usage_beside_its_quota(tmp_path):
    async with single_broker(tmp_path, metrics_port=0) as (broker, client):
        await client.create_topic("shop-orders", queues=1)
        change = TeamChange("shop", quotas={"topics": 5})
        await client.call(RequestCode.SET_TEAM, {}, encode_body(change))
        found, labels = (
            await scrape(broker.metrics_port),
            (("resource", "topics"), ("team", "shop")),
        )
        assert (found["dledger_team_usage", labels], found["dledger_team_quota", labels]) == (1, 5)
