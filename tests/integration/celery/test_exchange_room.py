"""Tests of sends through an exchange while kept messages fill the disk."""

import asyncio
import json
import random
import time
from functools import partial
from importlib import import_module
from unittest import mock

import pytest
from kombu import Connection, Exchange, Queue

from dledger import Admin, Message, PullConsumer
from dledger.client.config import ProducerConfig
from dledger.client.producer.deferring_producer import DeferringProducer
from dledger.client.workqueue import WorkQueueClient
from dledger.errors import DiskFullError
from dledger.testing import LocalCluster
from tests.support.waiting import DEADLINE_S, wait_until

KeptShare = import_module("dledger.testing.server_loader.broker.append.kept_share").KeptShare
DiskBudget = import_module("dledger.testing.server_loader.broker.disk.disk_budget").DiskBudget

pytestmark = pytest.mark.patient_time

JOBS = Exchange("jobs", "topic")
TOPIC = "jobs%exchange"


class Site:
    """A broker with the queues `full` and `empty` on one exchange.

    A refused send lasts until its timeout, so tests that expect one use the connection `impatient`.
    """

    def __init__(self, cluster, admin, connection, impatient):
        self.admin, self.connection, self.impatient = admin, connection, impatient
        self.nameserver = cluster.nameserver
        self.context = cluster._hosts["broker-a-0"]._broker._services.context
        for name in ("full", "empty"):
            Queue(name, JOBS, name)(connection).declare()
        for topic in ("full", "empty", TOPIC):
            admin.retention().set(topic, keep_until_consumed=True)

    def fill(self, percent):
        self.context.gate.kept = KeptShare(10**9, percent * 10**7, {"full": percent * 10**7})

    def publish(self, key, connection=None, *, is_output=False):
        with mock.patch("dledger.celery.follow_ups.has_running_task", return_value=is_output):
            (connection or self.connection).Producer().publish("task", key, exchange=JOBS)

    def stored(self, topic):
        return sum(each.offset_max for each in self.admin.bounds(topic))


def connect(nameserver, send_timeout=DEADLINE_S, **options):
    options["send_timeout"] = send_timeout
    return Connection(f"dledger://{nameserver}", transport_options=options)


@pytest.fixture
def site():
    with (
        mock.patch.object(DiskBudget, "limit_kept"),
        LocalCluster(replicas=1) as cluster,
        Admin(nameserver=cluster.nameserver) as admin,
        connect(cluster.nameserver) as connection,
        connect(cluster.nameserver, send_timeout=1) as impatient,
    ):
        yield Site(cluster, admin, connection, impatient)


@pytest.mark.parametrize(
    ("is_output", "accepted_percent", "refused_percent"), [(False, 66, 67), (True, 83, 84)]
)
def test_an_exchange_refuses_only_what_a_full_queue_would_refuse(
    site, is_output, accepted_percent, refused_percent
):
    site.fill(accepted_percent)
    site.publish("full", is_output=is_output)
    site.fill(refused_percent)
    with pytest.raises(Exception, match="topic full refuses sends: the disk is nearly full"):
        site.publish("full", site.impatient, is_output=is_output)
    site.publish("empty", is_output=is_output)
    wait_until(lambda: site.stored("full") == site.stored("empty") == 1)
    assert site.stored(TOPIC) == 2


def test_an_unbound_queue_refuses_nothing(site):
    Queue("full", JOBS, "full")(site.connection).unbind_from(JOBS, "full")
    site.fill(70)
    site.publish("full")
    assert site.stored(TOPIC) == 1


def test_accepted_tasks_wait_in_the_exchange_while_their_queue_has_no_room(site):
    site.fill(92)
    with mock.patch.object(KeptShare, "accepts", return_value=True):  # as if they had been delayed
        site.publish("full")
        site.publish("empty")
    wait_until(lambda: site.stored("empty") == 1)
    assert site.stored("full") == 0
    site.fill(91)
    wait_until(lambda: site.stored("full") == 1)


def test_a_queue_at_its_limit_does_not_hold_the_messages_of_other_queues(site):
    def position():
        return sum(site.admin.committed("full", each) or 0 for each in site.admin.queues(TOPIC))

    site.admin.retention().set("full", backlog_messages_max=1)
    site.publish("full")
    for _ in range(20):
        site.publish("empty")
    wait_until(lambda: position() == 21)


def test_the_router_logs_nothing_while_the_disk_has_no_room_for_copies(site):
    gate, raft = site.context.gate, site.context.raft
    with (
        mock.patch.object(gate, "check_later_copies", side_effect=DiskFullError("full")) as check,
        mock.patch.object(raft, "submit", wraps=raft.submit) as submit,
    ):
        site.publish("full")
        wait_until(lambda: check.call_count >= 2)
        assert not [call for call in submit.call_args_list if b"full" in bytes(call.args[0])]
    wait_until(lambda: site.stored("full") == 1)


def test_an_exchange_refuses_a_task_that_is_too_large_for_its_queue(site):
    site.admin.create_topic("full", message_bytes_max=10)
    with pytest.raises(Exception, match=r"exceeds message\.bytes\.max = 10 of topic full"):
        site.publish("full")
    site.publish("empty")
    wait_until(lambda: site.stored("empty") == 1)
    assert (site.stored(TOPIC), site.stored("full")) == (1, 0)


@pytest.mark.parametrize("limit", ["quota", "disk"])
def test_a_full_queue_fails_no_task_for_another_queue_in_the_same_request(site, limit):
    site.publish("full")
    wait_until(lambda: site.stored("full") == 1)
    if limit == "quota":
        site.admin.teams().set("full", stored_bytes=1)
    else:
        site.fill(70)
    channel = site.impatient.default_channel

    def sending(key):
        message = channel.prepare_message("task")
        return channel.sending(message, channel.route(message, JOBS.name, key))

    async def send_together():
        return await asyncio.gather(*sends, return_exceptions=True)

    sends = [sending(key) for key in ("empty", "full", "empty")]
    before, refused, after = channel.cluster_client.run(send_together())
    assert (before, after) == (None, None)
    assert refused.definite
    assert limit in str(refused)
    assert site.stored(TOPIC) == 3


def test_a_refused_task_waits_for_room_in_its_queue(site):
    refusals = [True] * 3

    def accepts(topic, *, is_output):
        return not (topic == "full" and refusals and refusals.pop())

    site.fill(70)
    with mock.patch.object(site.context.gate, "accepts_kept_topic", accepts):
        site.publish("full")
    assert (refusals, site.stored(TOPIC)) == ([], 1)


def test_a_plain_task_passes_a_refused_delayed_one(site):
    client = site.impatient.default_channel.cluster_client
    site.admin.create_topic("later", queue_count=1)
    site.admin.teams().set("later", delayed_messages=1)
    message, due = Message("later", b"task"), time.time() + 3600

    async def send():
        await client.send(message, due)
        sends = client.send(message, due), client.send(message)
        return await asyncio.gather(*sends, return_exceptions=True)

    refused, passed = client.run(send())
    assert "quota of delayed messages" in str(refused)
    assert passed is None


def test_a_control_command_takes_no_task_of_its_batch_past_a_limit(site):
    if not hasattr(producer := site.impatient.Producer(), "batch"):
        pytest.skip("kombu has no batches")
    control = Exchange("celery.pidbox", "fanout")

    def publish():
        with producer.batch():
            producer.publish({"method": "ping"}, exchange=control, declare=[control])
            producer.publish("task", "full", exchange=JOBS)

    site.fill(70)
    with pytest.raises(Exception, match="topic full refuses sends"):
        publish()


def test_closing_waits_for_a_task_that_waits_for_room(site):
    site.admin.teams().set("full", delayed_messages=1)

    async def send_and_close():
        client = WorkQueueClient({"nameserver": site.nameserver}, "closing")
        await client.start()
        send = partial(client.producer.send, Message("full", b""), delay=1)
        await send()
        await asyncio.gather(send(), client.close())

    asyncio.run(send_and_close())


def test_a_plain_output_passes_a_delayed_one_that_the_disk_refuses(site):
    client = site.impatient.default_channel.cluster_client
    site.admin.create_topic("later", queue_count=1)
    site.context.gate.kept = KeptShare(10**9, 9 * 10**8, {"delayed messages": 9 * 10**8})
    send = partial(client.send, Message("later", b"task"), is_output=True)

    async def send_together():
        return await asyncio.gather(send(time.time() + 3600), send(), return_exceptions=True)

    refused, passed = client.run(send_together())
    assert "further delayed messages are refused" in str(refused)
    assert passed is None


@pytest.mark.parametrize("seed", range(4))
def test_each_routing_key_stays_in_order_while_room_comes_and_goes(site, seed):
    rng = random.Random(seed)
    refusals = [rng.random() < 0.6 for _ in range(12)] + [True]
    keys = rng.choices(["full", "empty"], k=200)

    def accepts(topic, *, is_output):
        return not (topic == "full" and refusals and refusals.pop())

    site.fill(70)
    with (
        mock.patch.object(site.context.gate, "accepts_kept_topic", accepts),
        mock.patch("dledger.client.producer.deferring_producer.backoff_s", return_value=0.002),
        connect(site.nameserver, confirm_publish=False) as connection,
    ):
        producer = connection.Producer()
        for number, key in enumerate(keys):
            producer.publish([number], key, exchange=JOBS, declare=[JOBS])
        wait_until(lambda: site.stored(TOPIC) == len(keys))
    with PullConsumer("reader", nameserver=site.nameserver) as consumer:
        [queue], stored = site.admin.queues(TOPIC), []
        consumer.seek(queue, 0)
        while len(stored) < len(keys):
            stored += consumer.pull(queue)
    numbers = [json.loads(message.body.partition(b"\n")[2])[0] for message in stored]
    assert sorted(numbers, key=keys.__getitem__) == sorted(range(200), key=keys.__getitem__)


@pytest.mark.parametrize("priority", [None, 1])
def test_refused_tasks_share_their_retries(site, priority):
    client = site.impatient.default_channel.cluster_client
    site.admin.create_topic("later", queue_count=2)
    site.admin.teams().set("later", delayed_messages=1)
    producer = client.queues.producer
    send = partial(producer.send, Message("later", b"task"), delay=3600, priority=priority)

    async def send_many():
        await send()
        return await asyncio.gather(*(send() for _ in range(300)), return_exceptions=True)

    for error in client.run(send_many()):
        assert error.definite
        assert "quota of delayed messages" in str(error)
    wait_until(lambda: producer.statistics().failed == 300)
    assert producer.statistics().requests < 50
    assert producer.statistics().in_flight == 0


def test_a_queue_has_one_request_in_flight_while_deferrals_admit_waiting_tasks(site):
    site.admin.teams().set("full", delayed_messages=1)
    were_busy = []

    class Observed(DeferringProducer):
        def _start(self, topic, buffer, batch):
            were_busy.append(buffer.busy)
            super()._start(topic, buffer, batch)

    async def send_many():
        config = ProducerConfig(in_flight_max=4, send_timeout_s=1)
        async with Observed("observed", nameserver=site.nameserver, config=config) as producer:
            send = partial(producer.send, Message("full", b"task"), queue=0)
            await send(delay=3600)
            sends = [send(delay=delay) for delay in [3600, 3600, None] * 10]
            await asyncio.gather(*sends, return_exceptions=True)

    asyncio.run(send_many())
    assert not any(were_busy)


def test_a_task_does_not_pass_those_that_waited_for_the_lookup_of_their_exchange(site):
    client, returned = site.connection.default_channel.cluster_client, []

    async def ensure(*numbers):
        for number in numbers:
            await client.queues.ensure_topic("new%exchange")
            returned.append(number)

    async def ensure_together():
        await asyncio.gather(ensure(0, 3), ensure(1), ensure(2))

    client.run(ensure_together())
    assert returned == [0, 1, 2, 3]


def test_a_topic_avoids_a_full_broker_group_that_accepts_other_sends():
    async def send_all(nameserver, full):
        async with DeferringProducer("spread", nameserver=nameserver) as producer:
            send = partial(producer.send, Message("later", b"task"))
            await asyncio.gather(*(send(queue=full, delay=3600) for _ in range(20)))
            for _ in range(10):
                await send(queue=full)
                yield await send(delay=3600)

    async def count_retries(*arguments):
        return sum([result.attempts - 1 async for result in send_all(*arguments)])

    with LocalCluster(1, 2) as cluster, Admin(nameserver=cluster.nameserver) as admin:
        admin.create_topic("later", queue_count=1)
        admin.teams().set("later", delayed_messages=20)
        assert asyncio.run(count_retries(cluster.nameserver, admin.queues("later")[0])) == 1


def test_deferred_tasks_do_not_time_out_while_earlier_ones_are_stored(site):
    client, answers = site.impatient.default_channel.cluster_client, [False]

    def accepts_slowly(topic, *, is_output):
        time.sleep(0.05 if topic == "full" else 0)
        return answers.pop() if topic == "full" and answers else True

    async def send_many():
        compressed = Message(TOPIC, b"x" * 5000)  # it needs a request of its own
        await asyncio.gather(*(client.send(compressed) for _ in range(25)))

    site.fill(70)
    with mock.patch.object(site.context.gate, "accepts_kept_topic", accepts_slowly):
        client.run(send_many())
    assert not answers
