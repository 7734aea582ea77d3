"""Pulls and commits with the offsets of another generation, as RocketMQ's clients send them."""

import asyncio

import pytest

from dledger import Admin, MessageQueue
from dledger.codes import EXT_LANGUAGE, PullFlag, RequestCode, ResponseCode
from dledger.message import decode_stored_batch
from dledger.testing import LocalCluster
from tests.integration.sites import test_switch_back as back
from tests.integration.sites.test_forced_switch import base_of, cut_off_west, lose_east, send
from tests.support.brokers import TestClient

QUEUE = MessageQueue("t", "broker-a", 0)
KEPT_END = 3
LOST_END = 5
NEW = [10, 11, 12]
PUSH = PullFlag.SUSPEND | PullFlag.SUBSCRIPTION


class JavaConsumer(TestClient):
    """A member of a consumer group, which sends no heartbeat unless it is told to."""

    __test__ = False

    def __init__(self, cluster, group, replica=None):
        super().__init__(cluster.address(replica or cluster.leader()))
        self.group = group

    async def __aenter__(self):
        return self

    async def __aexit__(self, *_):
        await self.close()

    async def poll(self, offset, flags=PUSH, **fields):
        options = {"group": self.group, "ext": {EXT_LANGUAGE: "JAVA"}, "wait_ms": 15_000}
        return await self.pull("t", offset, sys_flag=int(flags), **options, **fields)

    async def bodies_from(self, offset, flags=PUSH, **fields):
        response = await self.poll(offset, flags, **fields)
        assert response.code == ResponseCode.SUCCESS, response.remark
        return [int(each.body) for each in decode_stored_batch(response.body)]

    async def about_offset(self, code, **fields):
        queue = {"consumerGroup": self.group, "topic": "t", "queueId": 0}
        response = await self.call(code, {**queue, EXT_LANGUAGE: "JAVA", **fields})
        assert response.code == ResponseCode.SUCCESS, response.remark
        return int(response.ext.get("offset", -1))

    async def commit(self, offset):
        """Commit an offset, and return the stored one."""
        await self.about_offset(RequestCode.UPDATE_CONSUMER_OFFSET, commitOffset=offset)
        return await self.about_offset(RequestCode.QUERY_CONSUMER_OFFSET)


@pytest.fixture(scope="module")
def cluster():
    """Topic t has kept 3 messages, lost 2 and got 3. Some groups have committed the first."""
    settings = {"young_queue_bytes": 0}
    with LocalCluster(replicas=1, sites=["east", "west"], settings=settings) as cluster:
        cluster.create_topic("t", queue_count=1)
        send(cluster, range(KEPT_END))
        with Admin(nameserver=cluster.nameserver) as admin:
            for group in ("pulls", "commits", "cpp"):
                admin.set_committed(group, QUEUE, 1)
        cut_off_west(cluster)
        send(cluster, range(KEPT_END, LOST_END))
        lose_east(cluster)
        send(cluster, NEW)
        yield cluster


@pytest.mark.parametrize(
    ("group", "flags", "offset", "kept"),
    [
        ("pulls", PUSH, LOST_END, [1, 2]),
        ("pulls", PUSH, 2, [1, 2]),  # the retry of message 1 may be lost
        ("pulls", PUSH, 0, [0, 1, 2]),
        ("pulls", PUSH | PullFlag.LITE_PULL, 2, [2]),
        ("pulls", PUSH | PullFlag.LITE_PULL, LOST_END, []),
        ("pulls", PullFlag.SUBSCRIPTION, 2, [2]),
        ("broadcasts", PUSH, 2, [2]),
        ("broadcasts", PUSH, LOST_END, []),
    ],
)
async def test_a_former_offset_skips_no_new_message(cluster, group, flags, offset, kept):
    async with JavaConsumer(cluster, group) as consumer:
        for _ in range(2):  # what a connection has pulled makes no difference
            assert await consumer.bodies_from(offset, flags) == kept + NEW


@pytest.mark.parametrize(("start", "kept"), [("", [0, 1, 2]), ("FIRST", [0, 1, 2]), ("LAST", [])])
async def test_a_group_whose_first_commit_is_lost_goes_back_to_its_start(cluster, start, kept):
    async with JavaConsumer(cluster, group := f"from-{start}") as consumer:
        if start:
            setting = f"CONSUME_FROM_{start}_OFFSET"
            await consumer.heartbeat("c", group, {"t": "*"}, consume_from=setting)
        flags = PUSH | PullFlag.COMMIT_OFFSET
        assert await consumer.bodies_from(LOST_END, flags, commit_offset=LOST_END) == kept + NEW


async def test_all_offsets_of_a_response_are_above_the_former_ones(cluster):
    base = base_of(cluster)
    async with JavaConsumer(cluster, "broadcasts") as consumer:
        response = await consumer.poll(2)
        offsets = [each.queue_offset for each in decode_stored_batch(response.body)]
        assert offsets == [*range(base + 2, base + 6)]
        fields = [int(response.ext[f"{it}Offset"]) for it in ("min", "nextBegin", "max")]
        assert fields == [base, base + 6, base + 6]
        assert await consumer.bodies_from(base + 4) == NEW[1:]


async def test_a_commit_of_a_former_offset_has_no_effect(cluster):
    base = base_of(cluster)
    async with JavaConsumer(cluster, "commits") as consumer:
        await consumer.poll(base + 1)
        assert [await consumer.commit(it) for it in (2, LOST_END)] == [base + 1] * 2
        assert await consumer.commit(base + LOST_END) == base + LOST_END


async def test_a_later_commit_of_its_group_lets_no_reader_pass_the_kept_end(cluster):
    async with JavaConsumer(cluster, "ahead") as consumer:
        await consumer.commit(base_of(cluster) + 6)
        assert await consumer.bodies_from(LOST_END) == NEW


async def test_a_stored_offset_far_beyond_the_end_blocks_no_consumer(cluster):
    async with JavaConsumer(cluster, "far") as consumer:
        stored = await consumer.commit(base_of(cluster) + 400_000)
        for offset in (stored, stored + 400_000):
            response = await consumer.poll(offset)
            assert int(response.ext["nextBeginOffset"]) == base_of(cluster) + 6


async def test_a_pull_commits_no_former_offset(cluster):
    """The C++ consumer follows with its pulls, but still states its lost offset in them."""
    base, flags = base_of(cluster), PUSH | PullFlag.COMMIT_OFFSET
    async with JavaConsumer(cluster, "cpp") as consumer, JavaConsumer(cluster, "last") as barrier:
        for stated, stored in ((LOST_END, base + 1), (base + 2, base + 2)):
            await consumer.bodies_from(base + 2, flags, commit_offset=stated)
            await barrier.commit(base)  # commits are stored in order
            assert await consumer.about_offset(RequestCode.QUERY_CONSUMER_OFFSET) == stored


async def test_a_former_offset_lies_within_the_bounds_that_a_seek_checks(cluster):
    async with JavaConsumer(cluster, "seeks") as consumer:
        assert await consumer.about_offset(RequestCode.GET_MIN_OFFSET) == 0
        assert await consumer.about_offset(RequestCode.GET_MAX_OFFSET) == base_of(cluster) + 6


async def test_a_new_group_that_starts_at_the_latest_message_begins_after_the_switch(cluster):
    async with JavaConsumer(cluster, "latest") as consumer:
        await consumer.heartbeat("c", "latest", {"t": "*"}, consume_from="CONSUME_FROM_LAST_OFFSET")
        start = await consumer.about_offset(RequestCode.QUERY_CONSUMER_OFFSET)
        assert await consumer.bodies_from(start) == NEW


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


async def test_the_old_site_neither_serves_nor_stores_an_offset_of_the_new_one(west_nameserver):
    with (
        LocalCluster(replicas=1, sites=["east", "west"]) as cluster,
        Admin(nameserver=cluster.nameserver) as admin,
    ):
        back.lose_east(
            cluster, west_nameserver, range(1, 6), lambda: admin.set_committed("g", QUEUE, 1)
        )
        with Admin(nameserver=west_nameserver) as in_west:
            foreign = in_west.bounds("t")[0].offset_min + 4
        back.lose_west(cluster)
        async with JavaConsumer(cluster, "g") as consumer, JavaConsumer(cluster, "own") as other:
            assert await consumer.commit(foreign) == 1
            for client, offset in ((consumer, "1"), (other, "0")):
                response = await client.poll(foreign)
                assert response.code == ResponseCode.PULL_OFFSET_MOVED
                assert response.ext["nextBeginOffset"] == offset
        await asyncio.to_thread(back.supersede, cluster)
        cluster.wait_until_serving()
        assert base_of(cluster) > foreign
        async with JavaConsumer(cluster, "g") as consumer, JavaConsumer(cluster, "own") as other:
            assert await consumer.bodies_from(foreign) == [1, 2, 3, 4, 5]
            assert await other.bodies_from(foreign) == [0, 1, 2, 3, 4, 5]
