"""Every way to consume, behind one signature. See `consuming`."""

import asyncio
import contextlib
import datetime
import subprocess
import tempfile
import threading
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from functools import partial

from dledger import (
    AsyncPushConsumer,
    DLedgerError,
    LiteConsumer,
    Message,
    PullConsumer,
    PushConsumer,
    PushConsumerConfig,
    ReceivedMessage,
    SimpleConsumer,
    Sql,
)
from dledger.grpc import definitions_pb2 as pb
from dledger.grpc.codes import Code
from tests.support.sending_ways import RejectedError, command, grpc_client, log_lines
from tests.support.waiting import wait_until

_POLL_S = 0.02


@dataclass(kw_only=True)
class Job:
    """A consumer's options, and the messages that it has received.

    The consumer group has the name of the topic.
    """

    cluster: object
    topic: str
    handler: object = None
    expression: str | Sql = "*"
    consume_from: str = "earliest"
    timestamp_ms: int = 0
    reconsume_max: int | None = None
    hooks: tuple = ()
    forward_to: str = ""  # the topic to which `ack_and_send` passes each message
    consumer: object = None
    errors: list = field(default_factory=list)
    bodies: list = field(default_factory=list)
    stopping: threading.Event = field(default_factory=threading.Event)
    running: object = None

    def handle(self, message):
        if self.handler is not None:
            self.handler(message)
        if self.forward_to and self.consumer is not None:
            try:
                self.consumer.ack_and_send(message, Message(self.forward_to, message.body))
            except DLedgerError as error:
                self.errors.append(error)
        self.bodies.append(message.body)

    def wait(self, condition):
        """Wait until a condition holds. Raise the consumer's error if it fails first."""
        wait_until(lambda: (self.running.done() and self.running.result()) or condition(), self)

    @property
    def arguments(self):
        place = {"nameserver": self.cluster.nameserver}
        return {"consume_from": self.consume_from, "hooks": self.hooks, **place}

    def push_arguments(self, **settings):
        config = PushConsumerConfig(
            consume_timestamp_ms=self.timestamp_ms,
            reconsume_max=self.reconsume_max,
            redelivery_min_s=0.01,
            **settings,
        )
        return {"subscriptions": {self.topic: self.expression}, "config": config, **self.arguments}


def _pushed(work, job, settings=None, **more):
    with PushConsumer(job.topic, **job.push_arguments(**settings or {}), **more) as consumer:
        _until_stopped(work, job, consumer)


def _until_stopped(work, job, consumer):
    with ThreadPoolExecutor(1) as pool:
        job.consumer = consumer
        working = pool.submit(work, job, consumer)
        job.stopping.wait()
        consumer.stop()
        working.result()


def _run(job, consumer):
    consumer.run(job.handle)


def _loop(job, consumer):
    for message in consumer:
        job.handle(message)


def _batches(job, consumer):
    consumer.run_batches(lambda messages: [job.handle(each) for each in messages], wait_s=0)


def _manual(job, consumer):
    def handle(message):
        job.handle(message)
        rejection, message.rejection = message.rejection, None
        if rejection is None:
            assert consumer.ack(message) != bool(job.forward_to)
        else:
            delay_s = (rejection.delay_ms or 0) / 1000
            assert consumer.nack(message, delay_s, dead_letter=rejection.dead_letter)

    consumer.run(handle)


def _broadcasting(job):
    with tempfile.TemporaryDirectory() as directory:
        _pushed(_run, job, {"offset_directory": directory}, message_model="broadcasting")


async def _asyncio(job):
    async with AsyncPushConsumer(job.topic, **job.push_arguments()) as consumer:

        async def handle(message):
            if job.forward_to:
                await consumer.ack_and_send(message, Message(job.forward_to, message.body))
            job.handle(message)

        running = asyncio.create_task(consumer.run(handle))
        await asyncio.to_thread(job.stopping.wait)
        consumer.stop()
        await running


def _simple(work, job):
    subscriptions = {job.topic: job.expression}
    with SimpleConsumer(job.topic, subscriptions=subscriptions, **job.arguments) as consumer:
        work(job, consumer)


def _lite(work, job):
    """Consume the lite topic `a`."""
    start = job.consume_from
    if start == "timestamp":
        start = datetime.datetime.fromtimestamp(job.timestamp_ms / 1000, datetime.UTC)
    place = {"nameserver": job.cluster.nameserver}
    with LiteConsumer(job.topic, job.topic, hooks=job.hooks, **place) as consumer:
        consumer.subscribe("a", start=start)
        work(job, consumer)


def _receive(job, consumer):
    job.consumer = consumer
    while not job.stopping.is_set():
        for message in consumer.receive(32, wait_s=_POLL_S):
            job.handle(message)
            consumer.ack(message)


def _pull(job):
    with PullConsumer(job.topic, consume_timestamp_ms=job.timestamp_ms, **job.arguments) as puller:
        queues = [queue for queue in puller.queues(job.topic) if queue.broker_name == "broker-a"]
        while not job.stopping.wait(_POLL_S):
            for queue in queues:
                for message in puller.pull(queue, timeout_s=0, expression=job.expression):
                    job.handle(message)


def _cli(job):
    words = ("--group", job.topic, "--from", job.consume_from, "--tags", job.expression)
    line = command(job.cluster, "consume", job.topic, *words)

    def read():  # in a thread, because Windows cannot `select` a pipe
        for body in child.stdout:
            job.handle(ReceivedMessage(topic=job.topic, body=body.rstrip()))

    with (
        subprocess.Popen(line, stdout=subprocess.PIPE, stderr=subprocess.PIPE) as child,
        ThreadPoolExecutor(1) as pool,
    ):
        reading = pool.submit(read)
        while not job.stopping.is_set() and not reading.done():
            job.stopping.wait(_POLL_S)
        child.kill()
        reading.result()
        errors = child.stderr.read().decode()
    if not job.stopping.is_set():
        raise RejectedError(errors)
    log_lines(errors)


async def _grpc(job):
    """Consume as a 5.x simple consumer, which has its own calls for the two kinds of `nack`."""
    group = topic = pb.Resource(name=job.topic)
    is_sql = isinstance(job.expression, Sql)
    text = job.expression.expression if is_sql else job.expression
    async with grpc_client(job.cluster) as client:
        while not job.stopping.is_set():
            first, *answers = await client.answers(
                "ReceiveMessage",
                group=group,
                message_queue=pb.MessageQueue(topic=topic),
                filter_expression=pb.FilterExpression(type=2 if is_sql else 1, expression=text),
                batch_size=32,
                invisible_duration=pb.Duration(seconds=300),
                long_polling_timeout=pb.Duration(),
            )
            assert first.status.code in (Code.OK, Code.MESSAGE_NOT_FOUND, Code.TOO_MANY_REQUESTS)
            for answer in answers[:-1]:
                message = ReceivedMessage(topic=job.topic, body=answer.message.body)
                job.handle(message)
                system = answer.message.system_properties
                named = {"message_id": system.message_id, "receipt_handle": system.receipt_handle}
                call = partial(client.done, group=group, topic=topic)
                if message.rejection is None:
                    await call("AckMessage", entries=[pb.AckMessageEntry(**named)])
                elif message.rejection.dead_letter:
                    await call("ForwardMessageToDeadLetterQueue", **named)
                else:
                    duration = pb.Duration(nanos=message.rejection.delay_ms * 10**6)
                    await call("ChangeInvisibleDuration", invisible_duration=duration, **named)
            await asyncio.sleep(_POLL_S)


WAYS = {
    "PushConsumer": partial(_pushed, _run),
    "AsyncPushConsumer": lambda job: asyncio.run(_asyncio(job)),
    "loop": partial(_pushed, _loop),
    "batches": partial(_pushed, _batches),
    "manual ack": partial(_pushed, _manual, manual_ack=True),
    "ordered": partial(_pushed, _run, ordered=True),
    "broadcasting": _broadcasting,
    "local retries": partial(_pushed, _run, settings={"failed_messages": "local"}),
    "SimpleConsumer": partial(_simple, _receive),
    "simple handler": partial(_simple, partial(_until_stopped, _run)),
    "simple loop": partial(_simple, partial(_until_stopped, _loop)),
    "LiteConsumer": partial(_lite, _receive),
    "lite handler": partial(_lite, partial(_until_stopped, _run)),
    "PullConsumer": _pull,
    "CLI": _cli,
    "gRPC": lambda job: asyncio.run(_grpc(job)),
}


@contextlib.contextmanager
def consuming(way, cluster, topic, **options):
    """Consume in the background until the block ends, and yield the `Job`."""
    job = Job(cluster=cluster, topic=topic, **options)
    with ThreadPoolExecutor(1) as pool:
        job.running = pool.submit(WAYS[way], job)
        try:
            yield job
        finally:
            job.stopping.set()
        job.running.result()
