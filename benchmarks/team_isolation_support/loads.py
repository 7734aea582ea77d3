"""The loads of `team_isolation.py`: the most expensive request of each kind that a team can make.

A load prepares its data, and returns the calls that then run in loops side by side.
"""

from __future__ import annotations

import asyncio
import itertools
import os
import urllib.request
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any, NamedTuple

from broker.append.validation import BATCH_COUNT_MAX
from broker.grpc.listener import SERVICE_NAME
from broker.replicated.queue_locks import QUEUES_PER_COMMAND_MAX
from dledger import (
    AsyncAdmin,
    AsyncSimpleConsumer,
    GroupConfig,
    Message,
    MessageQueue,
    SimpleConsumerConfig,
)
from dledger.codes import PullFlag, ResponseCode
from dledger.codes import RequestCode as Code
from dledger.errors import DLedgerError
from dledger.grpc import definitions_pb2 as pb
from dledger.message import encode_batch
from dledger.net.addresses import split_address
from dledger.remoting import headers
from dledger.remoting.bodies import clients
from dledger.remoting.bodies.lite import PopLiteHeader
from dledger.remoting.client import RemotingClient
from dledger.remoting.commands import Command
from dledger.remoting.pop_headers import PopMessageHeader
from jepsen_tests import grpc_client

SQL = " OR ".join(f"(amount > {n + 9} AND region = 'x{n}')" for n in range(112))  # 4,096 at most
TAGS = " || ".join(f"tag{n}" for n in range(1024))
PROPERTIES = {"region": "eu", "amount": "500"}
EVENT_COUNT = 32_000
WIDE = [f"shop-wide-{n}" for n in range(20)]
QUEUE_COUNT = 1024
RETRY_COUNT = 100_000
TIMEOUT_S = 120
METRICS_PORT_DISTANCE = 10  # from a replica's port for clients
_EXPECTED = {
    ResponseCode.SUCCESS,
    ResponseCode.PULL_NOT_FOUND,
    ResponseCode.PULL_RETRY_IMMEDIATELY,
    ResponseCode.POLLING_TIMEOUT,
    ResponseCode.QUERY_NOT_FOUND,
}

Call = Callable[[], Awaitable[object]]


class Load(NamedTuple):
    prepare: Callable[[Shop], Awaitable[list[Call]]]
    is_single: bool  # it uses up its data, so it runs once


LOADS: dict[str, Load] = {}


def load(prepare: Any = None, *, is_single: bool = False) -> Any:
    if prepare is None:
        return partial(load, is_single=is_single)
    LOADS[prepare.__name__] = Load(prepare, is_single)
    return prepare


class Shop:
    """The team's clients and data."""

    def __init__(self, admin: AsyncAdmin, nameserver: str) -> None:
        self.admin, self.nameserver, self.leader = admin, nameserver, ""
        self.numbers = itertools.count()
        self._clients = [RemotingClient() for _ in range(8)]
        self._topics: set[str] = set()

    async def call(self, code: Code, ext: Any = None, body: bytes = b"", at: int = 0) -> Command:
        """Send a request to the leader, on one of eight connections."""
        response = await self._clients[at % 8].request(self.leader, code, ext, body, TIMEOUT_S)
        if response.code not in _EXPECTED:
            raise DLedgerError(f"{code.name}: {response.remark}")
        return response

    async def is_new(self, topic: str, **options: Any) -> bool:
        """Create a topic, unless an earlier load has."""
        if is_new := topic not in self._topics:
            self._topics.add(topic)
            await self.admin.create_topic(topic, **{"queue_count": 1, **options})
        return is_new

    def sender(self, topic: str, messages: list[Message], queue_id: int = 0) -> Call:
        header = headers.SendMessageHeaderV2(
            producer_group="shop", topic=topic, queue_id=queue_id, born_timestamp_ms=1, batch=True
        )
        return partial(self.call, Code.SEND_BATCH_MESSAGE, header, encode_batch(messages))

    async def events(self) -> str:
        """Return a topic with a backlog that no filter accepts."""
        if await self.is_new(topic := "shop-events"):
            message = Message(topic, b"x", keys=["key"], tags="other", properties=PROPERTIES)
            for send in [self.sender(topic, [message] * 1000)] * (EVENT_COUNT // 1000):
                await send()
        return topic

    async def wide(self) -> list[tuple[str, int]]:
        """Return 20,480 queues, in all of which the group `shop-wide` has offsets."""
        for topic in WIDE:
            if await self.is_new(topic, queue_count=QUEUE_COUNT):
                await self.admin.create_group(GroupConfig(name="shop-wide"))
                await self.admin.reset_offsets("shop-wide", topic, 0)
        return list(itertools.product(WIDE, range(QUEUE_COUNT)))

    async def retries(self, topic: str) -> str:
        """Return a topic in which the group of the same name has 100,000 waiting retries."""
        if await self.is_new(topic):
            for send in [self.sender(topic, [Message(topic, b"x")] * 1000)] * (RETRY_COUNT // 1000):
                await send()
            options = {"subscriptions": {topic: "*"}, "consume_from": "earliest"}
            options["config"] = SimpleConsumerConfig(receive_max=256)
            async with AsyncSimpleConsumer(topic, nameserver=self.nameserver, **options) as worker:
                left = RETRY_COUNT
                while left:
                    left -= len(jobs := await worker.receive(256))
                    await asyncio.gather(
                        *(worker.change_invisible_duration(job, 3600) for job in jobs)
                    )
        return topic

    async def pull(
        self, topic: str, number: int, expression: str, offset: int = 0, wait_ms: int = 0
    ) -> Command:
        header = headers.PullMessageHeader(
            consumer_group=f"shop-{topic}-{len(expression)}-{number}",
            topic=topic,
            queue_id=0,
            queue_offset=offset,
            message_count_max=1024,
            sys_flag=PullFlag.SUBSCRIPTION | (PullFlag.SUSPEND if wait_ms else 0),
            suspend_timeout_ms=wait_ms,
            subscription=expression,
            expression_type="SQL92" if " = " in expression else "TAG",
        )
        return await self.call(Code.PULL_MESSAGE, header, at=number)

    async def pop(self, topic: str, group: str, sql: str = "", at: int = 0) -> Command:
        header = PopMessageHeader(
            consumer_group=group,
            topic=topic,
            queue_id=-1,
            message_count_max=256,
            invisible_ms=60_000,
            expression=sql,
            expression_type="SQL92" if sql else "TAG",
        )
        return await self.call(Code.POP_MESSAGE, header, at=at)

    async def grpc(self, method: str, request: Any) -> Call:
        info = await self.admin.broker_runtime_info(self.leader)
        connection = await grpc_client.connect(*split_address(info["grpcAddress"]))
        metadata = {"x-mq-client-id": "shop", "x-mq-language": "JAVA"}
        path = f"/{SERVICE_NAME}/{method}"
        return lambda: connection.call(path, request().SerializeToString(), metadata, TIMEOUT_S)


@load
async def sql_pulls(shop: Shop) -> list[Call]:
    topic = await shop.events()
    return [partial(shop.pull, topic, number, SQL) for number in range(8)]


@load
async def tag_pulls(shop: Shop) -> list[Call]:
    topic = await shop.events()
    return [partial(shop.pull, topic, number, TAGS) for number in range(8)]


@load
async def large_record_pulls(shop: Shop) -> list[Call]:
    if await shop.is_new(topic := "shop-records"):
        batch = [Message(topic, b"!", tags="alert"), *[Message(topic, bytes(1 << 20))] * 3]
        for send in [shop.sender(topic, batch)] * 40:  # more than the replicas cache
            await send()

    async def pull(number: int) -> None:
        await shop.pull(topic, number, "alert", 8 * next(shop.numbers) % 160)

    return [partial(pull, number) for number in range(8)]


@load
async def woken_sql_pulls(shop: Shop) -> list[Call]:
    await shop.is_new(topic := "shop-live")
    send = shop.sender(topic, [Message(topic, b"x", properties=PROPERTIES)] * 16)
    queue = (await shop.admin.queues(topic))[0]

    async def wake() -> None:
        end = await shop.admin.offset_max(queue)
        pulls = asyncio.gather(*(shop.pull(topic, n, SQL, end, wait_ms=500) for n in range(200)))
        while not pulls.done():
            await send()
        await pulls

    return [wake]


@load
async def sql_pops(shop: Shop) -> list[Call]:
    topic = await shop.events()
    return [partial(shop.pop, topic, f"shop-{next(shop.numbers)}", SQL, at) for at in range(8)]


@load
async def grpc_sql_receives(shop: Shop) -> list[Call]:
    topic = await shop.events()

    def request(group: str) -> Any:
        return pb.ReceiveMessageRequest(
            group=pb.Resource(name=group),
            message_queue=pb.MessageQueue(topic=pb.Resource(name=topic)),
            filter_expression=pb.FilterExpression(type=2, expression=SQL),
            batch_size=32,
            invisible_duration={"seconds": 60},
            long_polling_timeout={"seconds": 0},
        )

    groups = [f"shop-{next(shop.numbers)}" for _ in range(8)]
    for group in groups:
        await shop.admin.create_group(GroupConfig(name=group))
        await shop.admin.reset_offsets(group, topic, 0)
    return [await shop.grpc("ReceiveMessage", partial(request, group)) for group in groups]


@load
async def lite_pops(shop: Shop) -> list[Call]:
    if await shop.is_new(topic := "shop-lite", lite=True):
        for start in range(0, 8192, 512):
            names = map(str, range(start, start + 512))
            await shop.sender(topic, [Message(topic, b"x").with_lite_topic(it) for it in names])()
        group = GroupConfig(name=topic, retry_max=-1, attributes={"lite.sub.wildcard": "true"})
        await shop.admin.create_group(group)
    header = PopLiteHeader(
        client_id="shop", consumer_group=topic, topic=topic, message_count_max=256, invisible_ms=100
    )
    return [partial(shop.call, Code.POP_LITE_MESSAGE, header, at=at) for at in range(8)]


@load
async def key_queries(shop: Shop) -> list[Call]:
    header = headers.QueryMessageHeader(
        topic=await shop.events(),
        key="key",
        count_max=256,
        begin_timestamp_ms=0,
        end_timestamp_ms=2**62,
    )
    return [partial(shop.call, Code.QUERY_MESSAGE, header, at=at) for at in range(8)]


@load
async def large_sends(shop: Shop) -> list[Call]:
    await shop.is_new(topic := "shop-large")
    return [shop.sender(topic, [Message(topic, os.urandom(4_000_000))])]


@load
async def batch_sends(shop: Shop) -> list[Call]:
    await shop.is_new(topic := "shop-batches")
    messages = [Message(topic, b"x", keys=[str(n)]) for n in range(BATCH_COUNT_MAX)]
    return [shop.sender(topic, messages)]


@load
async def single_sends(shop: Shop) -> list[Call]:
    await shop.is_new(topic := "shop-singles")
    header = headers.SendMessageHeaderV2(
        producer_group="shop", topic=topic, queue_id=0, born_timestamp_ms=1
    )
    return [partial(shop.call, Code.SEND_MESSAGE_V2, header, b"x", at) for at in range(2048)]


@load
async def grpc_batch_sends(shop: Shop) -> list[Call]:
    await shop.is_new(topic := "shop-grpc")
    message = pb.Message(topic=pb.Resource(name=topic), body=b"x")
    batch = pb.SendMessageRequest(messages=[message] * 1000)

    def request() -> Any:
        for each in batch.messages:
            each.system_properties.message_id = f"{next(shop.numbers):032X}"
        return batch

    return [await shop.grpc("SendMessage", request)]


@load
async def heartbeats(shop: Shop) -> list[Call]:
    await shop.wide()
    subscriptions = [clients.SubscriptionData(topic=topic) for topic in WIDE]
    consumers = [
        clients.ConsumerData(group=f"shop-member-{n}", subscriptions=subscriptions)
        for n in range(8)
    ]
    body = clients.encode_heartbeat(clients.HeartbeatData(client_id="shop", consumers=consumers))
    return [partial(shop.call, Code.HEART_BEAT, None, body)]


async def _for_each_queue(shop: Shop, code: Code, header: Any, **fields: int) -> list[Call]:
    queues = itertools.cycle(await shop.wide())

    async def call() -> None:
        topic, queue_id = next(queues)
        await shop.call(
            code, header(consumer_group="shop-wide", topic=topic, queue_id=queue_id, **fields)
        )

    return [call] * 4000


@load
async def offset_queries(shop: Shop) -> list[Call]:
    header = headers.QueryConsumerOffsetHeader
    return await _for_each_queue(shop, Code.QUERY_CONSUMER_OFFSET, header)


@load
async def offset_commits(shop: Shop) -> list[Call]:
    header = headers.UpdateConsumerOffsetHeader
    return await _for_each_queue(shop, Code.UPDATE_CONSUMER_OFFSET, header, commit_offset=0)


@load
async def locks(shop: Shop) -> list[Call]:
    name = (await shop.admin.queues(await shop.events()))[0].broker_name
    queues = [MessageQueue(topic, name, at) for topic, at in await shop.wide()]
    body = clients.LockBatchBody(
        consumer_group="shop-wide", client_id="shop", queues=queues[:QUEUES_PER_COMMAND_MAX]
    )
    return [partial(shop.call, Code.LOCK_BATCH_MQ, None, clients.encode_lock_batch(body))]


@load
async def wide_pops(shop: Shop) -> list[Call]:
    await shop.wide()
    return [partial(shop.pop, topic, "shop-wide-pops", at=at) for at, topic in enumerate(WIDE)]


@load
async def progress_reports(shop: Shop) -> list[Call]:
    await shop.wide()
    return [partial(shop.call, Code.GET_CONSUME_STATS, {"consumerGroup": "shop-wide"})]


@load
async def backlog_reports(shop: Shop) -> list[Call]:
    await shop.wide()
    return [partial(shop.call, Code.GET_BACKLOG, {"group": "shop-wide"})]


@load
async def findings(shop: Shop) -> list[Call]:
    await shop.wide()
    return [partial(shop.call, code) for code in (Code.GET_BACKLOGS, Code.GET_FINDINGS)]


@load
async def metrics(shop: Shop) -> list[Call]:
    await shop.wide()
    browser = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    url = f"http://127.0.0.1:{split_address(shop.leader)[1] + METRICS_PORT_DISTANCE}/metrics"
    return [partial(asyncio.to_thread, lambda: browser.open(url).read())]


@load
async def resets(shop: Shop) -> list[Call]:
    await shop.wide()
    return [partial(shop.admin.reset_offsets, "shop-wide", WIDE[0], 0)]


@load
async def offset_clones(shop: Shop) -> list[Call]:
    await shop.wide()
    ext = {"srcGroup": "shop-wide", "destGroup": "shop-clone", "offline": "true"}
    return [partial(shop.call, Code.CLONE_GROUP_OFFSET, ext)]


@load
async def topic_changes(shop: Shop) -> list[Call]:
    await shop.wide()

    async def change() -> None:
        await shop.admin.create_topic("shop-brief", queue_count=QUEUE_COUNT, wait_visible=False)
        await shop.call(Code.DELETE_TOPIC_IN_BROKER, {"topic": "shop-brief"})

    return [change]


@load
async def job_reports(shop: Shop) -> list[Call]:
    group = await shop.retries("shop-jobs")
    return [partial(shop.admin.jobs().report, group, "waiting", error_id="0", count_max=200)]


@load(is_single=True)
async def retries_reset(shop: Shop) -> list[Call]:
    topic = await shop.retries("shop-jobs")

    async def reset() -> None:
        await shop.admin.reset_offsets(topic, topic, 0)
        while (await shop.pop(topic, topic)).code:
            pass

    return [reset]


@load(is_single=True)
async def retries_deletion(shop: Shop) -> list[Call]:
    topic = await shop.retries("shop-doomed")
    return [partial(shop.call, Code.DELETE_TOPIC_IN_BROKER, {"topic": topic})]


def serve(pipe: Any, nameserver: str) -> None:
    """Prepare, start and stop loads as the pipe says, and report the number of their calls."""
    os.nice(10)  # in production, clients do not take the replicas' processors
    asyncio.run(_serve(pipe, nameserver))


async def _serve(pipe: Any, nameserver: str) -> None:
    async def repeat(call: Call) -> int:
        count = 0
        while not count or not (stop.done() or LOADS[name].is_single):
            count += 1
            try:
                await call()
            except DLedgerError as error:  # as after an election
                errors.add(str(error))
                await asyncio.sleep(0.1)
        return count

    async with AsyncAdmin(nameserver=nameserver) as admin:
        shop = Shop(admin, nameserver)
        while True:
            name, shop.leader = await asyncio.to_thread(pipe.recv)
            calls, errors = await LOADS[name].prepare(shop), set[str]()
            pipe.send("ready")
            await asyncio.to_thread(pipe.recv)
            stop = asyncio.ensure_future(asyncio.to_thread(pipe.recv))
            counts = await asyncio.gather(*map(repeat, calls))
            await stop
            if errors:
                print(f"{name}: {min(errors)}", flush=True)
            pipe.send(sum(counts))
