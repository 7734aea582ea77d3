"""Every way to send, behind one signature: `send(cluster, topic, **options)`.

Each way sends `BODIES` as an application would, and raises if the send is rejected. The options are
the fields of `Message`, the arguments of `Producer.send`, `trace`, `lite_topic`, and `has_ids`,
which gives each message its body as its deduplication id.
"""

import asyncio
import contextlib
import hmac
import logging
import subprocess
import sys
import time
import uuid
from functools import partial

import sqlalchemy as sa

from dledger import (
    AsyncProducer,
    AsyncSimpleConsumer,
    Message,
    MessageQueue,
    Producer,
    ProducerConfig,
    SessionConfig,
    SimpleConsumer,
    SimpleConsumerConfig,
    TransactionProducer,
    TransactionState,
)
from dledger.client.producer.accumulator import Pending, encode_elements
from dledger.codes import DEDUP_ID_PROPERTY, MessageFlag, RequestCode
from dledger.grpc import definitions_pb2 as pb
from dledger.grpc.codes import Code, MessageType, TransactionResolution
from dledger.message import Property, encode_properties, message_properties, parse_offset_message_id
from dledger.outbox import Relay
from dledger.outbox.sqlalchemy import Outbox
from dledger.remoting.client import RemotingClient
from dledger.remoting.headers import EndTransactionHeader, SendMessageHeaderV2
from dledger.tls.contexts import client_context
from tests.support import grpc_clients

BODIES = (b"one", b"two")
DELAY_S = 0.05
# For a consumer that must soon notice a broker group that joins its topic or is down.
ALERT = SimpleConsumerConfig(poll_s=0.5, leader_wait_s=0.2, session=SessionConfig(route_poll_s=0.5))
_FIELDS = ("tags", "keys", "flag")


class RejectedError(Exception):
    """A command, or a raw request, has failed."""


def fail_at_first_refusal(producer):
    """Keep a producer from retrying a refused send until its deadline."""
    getattr(producer, "_inner", producer)._sender.is_final = lambda *_: True


def _with_id(properties, body, has_ids):
    return {**(properties or {}), DEDUP_ID_PROPERTY: body.decode()} if has_ids else properties or {}


def _split(topic, options):
    """Return the messages, the arguments of `send` and the producer's config."""
    options = dict(options)
    has_ids, properties = options.pop("has_ids", False), options.pop("properties", None)
    if lite_topic := options.pop("lite_topic", None):
        properties = {**(properties or {}), Property.LITE_TOPIC: lite_topic}
    fields = {name: value for name, value in options.items() if name in _FIELDS}
    arguments = {name: value for name, value in options.items() if name not in (*_FIELDS, "trace")}
    config = ProducerConfig(trace=options.get("trace", False))
    messages = [
        Message(topic, body, properties=_with_id(properties, body, has_ids), **fields)
        for body in BODIES
    ]
    return messages, arguments, config


def _blocking(method, cluster, topic, **options):
    messages, arguments, config = _split(topic, options)
    with Producer("p", nameserver=cluster.nameserver, config=config) as producer:
        if method == "send_batch":
            producer.send_batch(messages, **arguments)
            return
        for message in messages:
            getattr(producer, method)(message, **arguments)


async def _concurrent(cluster, topic, **options):
    messages, arguments, config = _split(topic, options)
    async with AsyncProducer("p", nameserver=cluster.nameserver, config=config) as producer:
        await asyncio.gather(*(producer.send(message, **arguments) for message in messages))


async def _request(cluster, topic, **options):
    messages, arguments, config = _split(topic, options)
    place = {"nameserver": cluster.nameserver}
    async with (
        AsyncProducer("p", config=config, **place) as producer,
        AsyncSimpleConsumer(
            f"{topic}-service", subscriptions={topic: "*"}, config=ALERT, **place
        ) as service,
    ):

        async def serve():
            while True:
                for request in await service.receive():
                    await producer.reply(request, request.body)

        serving = asyncio.create_task(serve())
        try:
            for message in messages:
                reply = await producer.request(message, timeout_s=30, **arguments)
                assert reply.body == message.body
        finally:
            serving.cancel()


def _transaction(cluster, topic, **options):
    messages, arguments, config = _split(topic, options)

    def commit(*_):
        return TransactionState.COMMIT

    place = {"nameserver": cluster.nameserver}
    with TransactionProducer("p", checker=commit, config=config, **place) as producer:
        for message in messages:
            assert producer.send(message, commit, **arguments).is_ended


def _output(cluster, topic, **options):
    """Send the messages as the outputs of an input in broker-a."""
    messages, arguments, _ = _split(topic, options)
    place, source = {"nameserver": cluster.nameserver}, f"{topic}-input"
    with Producer("p", **place) as producer:
        producer.send(Message(source, b""), queue=MessageQueue(source, "broker-a", 0))
    with SimpleConsumer(source, subscriptions={source: "*"}, config=ALERT, **place) as consumer:
        consumer.ack_and_send(consumer.receive()[0], messages, **arguments)


def _outbox(cluster, topic, **options):
    messages, arguments, config = _split(topic, options)
    engine, outbox = sa.create_engine("sqlite://"), Outbox(sa.MetaData())
    try:
        with engine.begin() as connection:
            outbox.table.create(connection)
            for message in messages:
                connection.execute(outbox.insert(message, **arguments))
        with Relay(outbox.store(engine), nameserver=cluster.nameserver, config=config) as relay:
            assert relay.run_once() == len(messages)
    finally:
        engine.dispose()


def command(cluster, *words):
    """Return the command line of a `dledger` command."""
    return [sys.executable, "-m", "dledger", *map(str, words), "--nameserver", cluster.nameserver]


def log_lines(text):
    """Log what a command wrote to standard error, as the client would in this process."""
    for line in text.splitlines():
        logging.getLogger("command").warning("%s", line)


def _cli(cluster, topic, *, tags="", keys=(), properties=None, has_ids=False, **options):
    words = ["--tag", tags, *(f"--key={key}" for key in keys), *["--dedup-id=x"] * has_ids]
    words += [f"--property={name}={value}" for name, value in (properties or {}).items()]
    words += [f"--{name.replace('_', '-')}={value}" for name, value in options.items()]
    line = command(cluster, "produce", topic, *words)
    ran = subprocess.run(line, input=b"\n".join(BODIES), capture_output=True, check=False)
    if ran.returncode:
        raise RejectedError(ran.stderr.decode())
    log_lines(ran.stderr.decode())


async def _remoting(kind, cluster, topic, **options):
    """Send as RocketMQ's 4.x clients do: options are properties, and there is no producer id."""
    messages, arguments, _ = _split(topic, options)
    extra = {}
    if "shard_key" in arguments:
        extra[Property.SHARDING_KEY] = arguments["shard_key"]
    if "priority" in arguments:
        extra[Property.PRIORITY] = str(arguments["priority"])
    if "delay" in arguments:
        extra[Property.TIMER_DELAY_MS] = str(round(arguments["delay"] * 1000))
    if kind == "transaction":
        extra |= {Property.TRANSACTION_PREPARED: "true", Property.PRODUCER_GROUP: "p"}

    def encoded(message):
        key = {Property.UNIQUE_KEY: uuid.uuid4().hex}
        return encode_properties({**message_properties(message), **key, **extra})

    client = RemotingClient(tls=cluster.certificates.client, credentials=lambda: cluster.user)
    address = cluster.address(cluster.leader())

    async def call(code, header, body=b""):
        response = await client.request(address, code, header, body, timeout_s=30)
        if response.code:
            raise RejectedError(response.remark)
        return response.ext

    queue_id = 0 if "lite_topic" in options else 1
    header = partial(
        SendMessageHeaderV2,
        producer_group="p",
        topic=topic,
        queue_id=arguments.get("queue", -1 if "shard_key" in arguments else queue_id),
        born_timestamp_ms=time.time_ns() // 10**6,
    )
    async with contextlib.AsyncExitStack() as ends:
        ends.push_async_callback(client.close)
        if kind == "batch":
            items = [Pending(None, "", each.body, encoded(each), each.flag) for each in messages]
            await call(RequestCode.SEND_BATCH_MESSAGE, header(batch=True), encode_elements(items))
            return
        sys_flag = int(MessageFlag.TRANSACTION_PREPARED) if kind == "transaction" else 0
        for message in messages:
            own = header(properties=encoded(message).decode(), flag=message.flag, sys_flag=sys_flag)
            sent = await call(RequestCode.SEND_MESSAGE_V2, own, message.body)
            if kind == "transaction":
                end = EndTransactionHeader(
                    producer_group="p",
                    queue_offset=int(sent["queueOffset"]),
                    physical_offset=parse_offset_message_id(sent["msgId"])[2],
                    commit_or_rollback=int(MessageFlag.TRANSACTION_COMMIT),
                    message_id=sent["transactionId"],
                    transaction_id=sent["transactionId"],
                    topic=topic,
                )
                await call(RequestCode.END_TRANSACTION, end)


@contextlib.asynccontextmanager
async def grpc_client(cluster):
    """Yield a 5.x client of a `RealisticCluster`, connected to its first replica."""
    context = client_context(cluster.certificates.client)
    async with grpc_clients.connected(cluster.grpc.split(";")[0], context=context) as client:
        date = time.strftime("%Y%m%dT%H%M%SZ", time.gmtime())
        signature = hmac.digest(cluster.user.secret_key.encode(), date.encode(), "sha1").hex()
        client.metadata["x-mq-date-time"] = date
        client.metadata["authorization"] = (
            f"MQv2-HMAC-SHA1 Credential={cluster.user.access_key}, "
            f"SignedHeaders=x-mq-date-time, Signature={signature}"
        )
        yield client


async def _grpc(kind, cluster, topic, *, tags="", keys=(), properties=None, **options):
    system = {"tag": tags or None, "keys": keys, "priority": options.get("priority")}
    system["message_group"] = options.get("shard_key")
    system["lite_topic"] = options.get("lite_topic")
    if "delay" in options:
        seconds, nanos = divmod(time.time_ns() + int(options["delay"] * 1e9), 10**9)
        system["delivery_timestamp"] = pb.Timestamp(seconds=seconds, nanos=nanos)
    if kind == "transaction":
        system["message_type"] = MessageType.TRANSACTION
    async with grpc_client(cluster) as client:
        for body in BODIES:
            named = _with_id(properties, body, options.get("has_ids"))
            message = grpc_clients.message(topic, uuid.uuid4().hex, body, named, **system)
            [entry] = await client.send(message)
            if entry.status.code != Code.OK:
                raise RejectedError(entry.status.message)
            if kind == "transaction":
                await client.done(
                    "EndTransaction",
                    topic=message.topic,
                    message_id=entry.message_id,
                    transaction_id=entry.transaction_id,
                    resolution=TransactionResolution.COMMIT,
                )


def _run(way, *arguments, **options):
    asyncio.run(way(*arguments, **options))


WAYS = {
    "Producer": partial(_blocking, "send"),
    "AsyncProducer": partial(_run, _concurrent),
    "batch": partial(_blocking, "send_batch"),
    "one-way": partial(_blocking, "send_oneway"),
    "request": partial(_run, _request),
    "transaction": _transaction,
    "delayed": partial(_blocking, "send", delay=DELAY_S),
    "output": _output,
    "outbox": _outbox,
    "CLI": _cli,
    "remoting": partial(_run, _remoting, "single"),
    "remoting batch": partial(_run, _remoting, "batch"),
    "remoting transaction": partial(_run, _remoting, "transaction"),
    "gRPC": partial(_run, _grpc, "single"),
    "gRPC transaction": partial(_run, _grpc, "transaction"),
    "gRPC delayed": partial(_run, _grpc, "single", delay=DELAY_S),
}
