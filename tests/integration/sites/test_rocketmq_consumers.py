"""Where a forced switch moves RocketMQ's consumers that have no stored offset.

Their push consumers drop all prefetched messages when they are moved, and continue exactly there.
"""

import asyncio

import pytest

from dledger import Admin, MessageQueue
from dledger.codes import EXT_LANGUAGE, PullFlag, RequestCode, ResponseCode
from dledger.message import decode_stored_batch
from dledger.remoting.bodies.admin import ProcessQueueInfo, RunningInfo, encode_running_info
from dledger.testing import LocalCluster
from tests.integration.sites.test_forced_switch import cut_off_west, lose_east, send
from tests.support.brokers import TestClient

KEPT_END = 3
LOST_END = 5
FIRST = {"consume_from": "CONSUME_FROM_FIRST_OFFSET"}
LAST = {"consume_from": "CONSUME_FROM_LAST_OFFSET"}
TIMESTAMP = {"consume_from": "CONSUME_FROM_TIMESTAMP"}
BROADCASTING = {"message_model": "BROADCASTING"}


class JavaConsumer(TestClient):
    """A member of a consumer group. It reports `prefetched`, or with None an error."""

    __test__ = False

    def __init__(self, cluster, group, prefetched=None, topic="t", replica=None):
        super().__init__(cluster.address(replica or cluster.leader()))
        self.group, self.prefetched, self.topic = group, prefetched, topic

    async def __aenter__(self):
        return self

    async def __aexit__(self, *_):
        await self.close()

    def _on_request(self, connection, command):
        if command.code != RequestCode.GET_CONSUMER_RUNNING_INFO:
            return
        if self.prefetched is None:
            connection.reply(command, ResponseCode.SYSTEM_ERROR)
            return
        queues = {MessageQueue(self.topic, "broker-a", 0): self.prefetched}
        info = RunningInfo(properties={}, subscriptions=[], queues=queues)
        connection.reply(command, body=encode_running_info(info))

    async def join(self, **kind):
        await self.heartbeat(f"client-{id(self)}", self.group, {self.topic: "*"}, **kind)

    async def poll(self, offset, wait_ms=15_000):
        java = {EXT_LANGUAGE: "JAVA"}
        return await self.pull(self.topic, offset, group=self.group, wait_ms=wait_ms, ext=java)

    async def pull_one_and_commit(self, offset, commit_offset):
        """Pull as the C++ consumer does, and wait until any commit is applied."""
        response = await self.pull(
            self.topic,
            offset,
            group=self.group,
            ext={EXT_LANGUAGE: "CPP"},
            message_count_max=1,
            sys_flag=int(PullFlag.COMMIT_OFFSET | PullFlag.SUSPEND | PullFlag.SUBSCRIPTION),
            commit_offset=commit_offset,
            wait_ms=15_000,
        )
        assert response.code == ResponseCode.SUCCESS, response.remark
        # Commits are stored in order, and this one is not checked.
        await self.about_offset(
            RequestCode.UPDATE_CONSUMER_OFFSET, consumerGroup="barrier", commitOffset=0
        )

    async def moved_from(self, offset, **options):
        response = await self.poll(offset, **options)
        assert response.code == ResponseCode.PULL_OFFSET_MOVED, response.remark
        return int(response.ext["nextBeginOffset"])

    async def about_offset(self, code, **fields):
        queue = {"consumerGroup": self.group, "topic": self.topic, "queueId": 0}
        return await self.call(code, {**queue, EXT_LANGUAGE: "JAVA", **fields})


@pytest.fixture(scope="module")
def cluster():
    """Topic t has kept 3 messages, lost 2 and got 3. Group early subscribed after the first."""
    settings = {"young_queue_bytes": 0}
    with LocalCluster(replicas=1, sites=["east", "west"], settings=settings) as cluster:
        cluster.create_topic("t", queue_count=1)
        send(cluster, [0])
        asyncio.run(subscribe(cluster, "early"))
        send(cluster, range(1, KEPT_END))
        cut_off_west(cluster)
        send(cluster, range(KEPT_END, LOST_END))
        lose_east(cluster)
        send(cluster, range(10, 13))
        yield cluster


async def subscribe(cluster, group):
    async with JavaConsumer(cluster, group) as consumer:
        await consumer.join()
        await consumer.poll(1, wait_ms=0)


@pytest.mark.parametrize(
    ("group", "kind", "moved_to"),
    [
        ("first", FIRST, 0),
        ("last", LAST, 0),
        ("timestamp", TIMESTAMP, 0),
        ("pulls", {**FIRST, "consume_type": "CONSUME_ACTIVELY"}, KEPT_END),
    ],
)
async def test_a_group_whose_first_commit_was_lost_goes_back_to_its_start(
    cluster, group, kind, moved_to
):
    async with JavaConsumer(cluster, group) as consumer:
        await consumer.join(**kind)
        assert await consumer.moved_from(LOST_END) == moved_to


@pytest.mark.parametrize(
    ("topic", "settings"),
    [("t", {}), ("%DLQ%other", {"young_queue_bytes": 0}), ("%RETRY%g", {"young_queue_bytes": 0})],
    ids=["young", "dead letters", "retries"],
)
def test_a_group_that_the_broker_started_at_the_oldest_message_goes_back_there(topic, settings):
    async def start():
        async with JavaConsumer(cluster, "g", topic=topic) as consumer:
            await consumer.join(**LAST)
            response = await consumer.about_offset(RequestCode.QUERY_CONSUMER_OFFSET)
            return int(response.ext["offset"])

    async def go_back():
        async with JavaConsumer(cluster, "g", topic=topic) as consumer:
            await consumer.join(**LAST)
            return await consumer.moved_from(LOST_END)

    with LocalCluster(replicas=1, sites=["east", "west"], settings=settings) as cluster:
        cluster.create_topic(topic, queue_count=1)
        send(cluster, range(KEPT_END), topic)
        cut_off_west(cluster)
        send(cluster, range(KEPT_END, LOST_END), topic)
        assert asyncio.run(start()) == 0
        lose_east(cluster)
        assert asyncio.run(go_back()) == 0


async def test_a_python_group_whose_first_commit_was_lost_goes_back_to_its_subscription(cluster):
    async with JavaConsumer(cluster, "early") as consumer:
        await consumer.join(**LAST)
        response = await consumer.pull("t", LOST_END, group="early")
        assert int(response.ext["nextBeginOffset"]) == 1


@pytest.mark.parametrize(("group", "kind"), [("old-first", FIRST), ("old-timestamp", TIMESTAMP)])
async def test_a_python_group_that_states_no_epoch_goes_back_to_its_start(cluster, group, kind):
    """Version 0.2 can pull before its heartbeat, and commits the offset to which it is moved."""
    async with JavaConsumer(cluster, group) as consumer:
        response = await consumer.pull("t", LOST_END, group=group, wait_ms=15_000)
        assert response.code == ResponseCode.SYSTEM_BUSY
        await consumer.join(**kind)
        response = await consumer.pull("t", LOST_END, group=group, wait_ms=15_000)
        assert int(response.ext["nextBeginOffset"]) == 0


async def test_a_new_group_that_starts_at_the_latest_message_begins_after_the_switch(cluster):
    async with JavaConsumer(cluster, "latest") as consumer:
        await consumer.join(**LAST)
        response = await consumer.about_offset(RequestCode.QUERY_CONSUMER_OFFSET)
        assert await consumer.moved_from(int(response.ext["offset"])) == KEPT_END


async def test_a_new_group_starts_at_its_timestamp(cluster):
    async with JavaConsumer(cluster, "new") as consumer:
        await consumer.join(**TIMESTAMP)
        response = await consumer.about_offset(RequestCode.QUERY_CONSUMER_OFFSET)
        assert response.code == ResponseCode.QUERY_NOT_FOUND
        assert (await consumer.poll(2)).code == ResponseCode.SUCCESS


@pytest.mark.parametrize(
    ("prefetched", "moved_to"),
    [
        (ProcessQueueInfo(), KEPT_END),
        (ProcessQueueInfo(cached_min=2, cached_count=3), 2),
        (ProcessQueueInfo(cached_min=4, cached_count=1), KEPT_END),
        (ProcessQueueInfo(cached_min=2, cached_count=3, transaction_min=1, transaction_count=1), 1),
        (None, 0),
    ],
    ids=["none", "kept", "lost", "ordered", "unknown"],
)
async def test_a_broadcasting_consumer_goes_back_to_its_first_prefetched_message(
    cluster, prefetched, moved_to
):
    async with JavaConsumer(cluster, "all", prefetched) as consumer:
        await consumer.join(**BROADCASTING)
        assert await consumer.moved_from(LOST_END) == moved_to
        assert (await consumer.poll(moved_to)).code == ResponseCode.SUCCESS


async def test_a_broadcasting_consumer_that_ignores_its_move_is_led_back(cluster):
    held = ProcessQueueInfo(cached_min=1, cached_count=4)
    async with JavaConsumer(cluster, "old", held) as consumer:
        await consumer.join(**BROADCASTING)
        assert await consumer.moved_from(LOST_END) == 1
        consumer.prefetched = ProcessQueueInfo()  # the move has dropped them
        response = await consumer.poll(LOST_END)
        assert response.code == ResponseCode.PULL_RETRY_IMMEDIATELY
        assert response.ext["nextBeginOffset"] == "1"


async def test_a_broadcasting_consumer_is_not_moved_before_its_own_heartbeat(cluster):
    async with (
        JavaConsumer(cluster, "both") as other,
        JavaConsumer(cluster, "both") as consumer,
    ):
        await other.join(**BROADCASTING)
        assert (await consumer.poll(LOST_END)).code == ResponseCode.SUBSCRIPTION_NOT_EXIST


async def test_a_first_commit_before_the_heartbeat_skips_no_lost_retry(cluster):
    async with JavaConsumer(cluster, "commits") as consumer:
        response = await consumer.about_offset(RequestCode.UPDATE_CONSUMER_OFFSET, commitOffset=2)
        assert response.code == ResponseCode.SUBSCRIPTION_NOT_EXIST
        await consumer.join(**FIRST)
        assert await consumer.moved_from(LOST_END) == 0


async def test_a_pull_commits_no_offset_beyond_its_own(cluster):
    queue = MessageQueue("t", "broker-a", 0)
    with Admin(nameserver=cluster.nameserver) as admin:
        admin.set_committed("cpp", queue, 1)
        async with JavaConsumer(cluster, "cpp") as consumer:
            await consumer.pull_one_and_commit(1, LOST_END)
            assert admin.committed("cpp", queue) == 1
            await consumer.pull_one_and_commit(2, 2)
            assert admin.committed("cpp", queue) == 2


async def test_a_cpp_consumer_gets_a_store_host_to_which_it_can_send_retries(cluster):
    async def pull(language):
        async with JavaConsumer(cluster, "retries") as consumer:
            response = await consumer.pull("t", 0, group="retries", ext={EXT_LANGUAGE: language})
            return decode_stored_batch(response.body)

    east, west = map(cluster.address, cluster.replicas())
    stored, changed = await pull("JAVA"), await pull("CPP")
    assert [message.store_host for message in stored] == [east] * KEPT_END + [west] * 3
    assert {message.store_host for message in changed} == {west}
    assert [(it.body, it.properties) for it in changed] == [
        (it.body, it.properties) for it in stored
    ]


async def test_a_pull_that_does_not_wait_needs_no_heartbeat(cluster):
    async with JavaConsumer(cluster, "script") as consumer:
        assert await consumer.moved_from(LOST_END, wait_ms=0) == KEPT_END
