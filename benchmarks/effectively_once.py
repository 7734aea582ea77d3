"""The cost of deduplication ids, and the rate of ack-and-send beside Kafka's transactions.

    python benchmarks/effectively_once.py sends [--remembered 2000000]
    python benchmarks/effectively_once.py pipeline

`sends` alternates between sends of 1 KiB with and without ids, on one cluster of three replicas:
as a stream, and one at a time. With `--remembered` it then stores that many ids and measures again.

`pipeline` runs one stage that passes messages of 1 KiB to another topic, in turns on dledger and on
Kafka, which `benchmarks/peers/setup.sh` installs. A stage has 1 or 256 messages in progress: as
concurrent handlers on dledger, and as one transaction on Kafka.
"""

from __future__ import annotations

import argparse
import asyncio
import itertools
import json
import sys
import tempfile
import time
from collections import defaultdict
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from statistics import median
from typing import Any

import uvloop

sys.path.insert(0, str(Path(__file__).resolve().parent.parent))

from benchmarks.machine import describe, facts, interrupt_on_sigterm
from benchmarks.peers.dledger_cluster import Dledger
from dledger import AsyncProducer, AsyncPushConsumer, Message, ReceivedMessage

BODY = bytes(1024)
IN_PROGRESS = (1, 256)
INPUTS = 150_000
_ids = map("payment-{}".format, itertools.count())


@contextmanager
def running(peer: Any) -> Iterator[Any]:
    with tempfile.TemporaryDirectory() as directory:
        peer.start(Path(directory))
        try:
            yield peer
        finally:
            peer.stop()


async def stream(producer: AsyncProducer, message: Message, count: int, has_ids: bool) -> None:
    for _ in range(count):
        await producer.wait_room()
        producer.send(message, dedup_id=next(_ids) if has_ids else None)
    await producer.wait_idle()


async def one_by_one(producer: AsyncProducer, message: Message, count: int, has_ids: bool) -> None:
    for _ in range(count):
        await producer.send(message, dedup_id=next(_ids) if has_ids else None)


async def compare_sends(producer: AsyncProducer, rounds: int, label: str) -> None:
    for case, count in ((stream, 60_000), (one_by_one, 300)):
        rates: dict[bool, list[float]] = {False: [], True: []}
        for number in range(rounds):
            for has_ids in (number % 2 == 0, number % 2 != 0):
                began = time.perf_counter()
                await case(producer, Message("sends", BODY), count, has_ids)
                rates[has_ids].append(count / (time.perf_counter() - began))
        ratios = sorted(ids / plain for plain, ids in zip(rates[False], rates[True], strict=True))
        found = {"plain": round(median(rates[False])), "with_ids": round(median(rates[True]))}
        spread = [round(ratio, 2) for ratio in (ratios[0], median(ratios), ratios[-1])]
        print(json.dumps({"case": case.__name__, "table": label, **found, "ratios": spread}))


async def sends(nameserver: str, rounds: int, remembered: int) -> None:
    async with AsyncProducer(nameserver=nameserver) as producer:
        for has_ids in (False, True):
            await stream(producer, Message("sends", BODY), 5000, has_ids)
        await compare_sends(producer, rounds, "empty")
        if remembered:
            await stream(producer, Message("sends", b""), remembered, True)
            await compare_sends(producer, rounds, f"{remembered} ids")
        assert not producer.statistics().failed


async def fill_dledger(nameserver: str) -> None:
    async with AsyncProducer(nameserver=nameserver) as producer:
        await stream(producer, Message("in", BODY), INPUTS, False)
        await producer.send(Message("out", BODY), dedup_id="first")


async def dledger_stage(nameserver: str, group: str, in_progress: int, seconds: float) -> float:
    done = 0
    place = {"nameserver": nameserver, "consume_from": "earliest"}
    async with AsyncPushConsumer(group, subscriptions={"in": "*"}, **place) as consumer:

        async def handle(message: ReceivedMessage) -> None:
            nonlocal done
            await consumer.ack_and_send(message, Message("out", message.body))
            done += 1

        await consumer.wait_assigned()
        asyncio.get_running_loop().call_later(seconds, consumer.stop)
        began = time.perf_counter()
        await consumer.run(handle, concurrency=in_progress)
        return done / (time.perf_counter() - began)


def kafka_stage(settings: dict[str, Any], group: str, in_progress: int, seconds: float) -> float:
    from confluent_kafka import Consumer, Producer, TopicPartition

    producer = Producer({**settings, "transactional.id": group, "linger.ms": 0})
    producer.init_transactions()
    consumer = Consumer({**settings, "group.id": group, "enable.auto.commit": False})
    consumer.assign([TopicPartition("in", 0, 0)])

    def transact() -> int:
        messages = consumer.consume(in_progress, 10)
        producer.begin_transaction()
        for message in messages:
            producer.produce("out", message.value())
        offsets = [TopicPartition("in", 0, messages[-1].offset() + 1)]
        producer.send_offsets_to_transaction(offsets, consumer.consumer_group_metadata())
        producer.commit_transaction()
        return len(messages)

    producer.list_topics("out")  # otherwise the first transaction waits a second for the metadata
    first, done, began = transact(), 0, time.perf_counter()
    while time.perf_counter() < began + seconds and first + done + in_progress < INPUTS:
        done += transact()
    rate = done / (time.perf_counter() - began)
    consumer.close()
    return rate


def pipeline(rounds: int, seconds: float, is_synced: bool) -> None:
    from confluent_kafka import Producer

    from benchmarks.peers.kafka import Kafka, KafkaSynced

    kafka = KafkaSynced() if is_synced else Kafka()
    if reason := kafka.missing():
        raise SystemExit(f"{reason}: run benchmarks/peers/setup.sh")
    kafka.config += "transaction.state.log.num.partitions=1\n"
    rates = defaultdict(list)
    with running(kafka), running(Dledger()) as dledger:
        for topic in ("in", "out"):
            asyncio.run(kafka.create(topic))
        # With the default of 100 ms, the client's retries of a busy coordinator set the pace.
        settings = kafka._client(**{"retry.backoff.ms": 1})
        filler = Producer({**settings, "queue.buffering.max.messages": INPUTS})
        for _ in range(INPUTS):
            filler.produce("in", BODY)
        filler.flush()
        uvloop.run(fill_dledger(dledger.nameserver))
        kafka_stage(settings, "warm-up", 16, kafka.warm_up)
        for number, in_progress in itertools.product(range(rounds), IN_PROGRESS):
            stage = (f"stage-{number}-{in_progress}", in_progress, seconds)
            rates["dledger", in_progress].append(
                uvloop.run(dledger_stage(dledger.nameserver, *stage))
            )
            rates[kafka.title, in_progress].append(kafka_stage(settings, *stage))
    for (peer, in_progress), found in rates.items():
        rounded = sorted(map(round, found))
        print(json.dumps({"peer": peer, "in_progress": in_progress, "per_second": rounded}))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("case", choices=("sends", "pipeline"))
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument(
        "--remembered", type=int, default=0, help="ids to store, then measure again"
    )
    parser.add_argument("--seconds", type=float, default=3.0, help="of each pipeline turn")
    parser.add_argument("--synced", action="store_true", help="make Kafka sync, as dledger does")
    options = parser.parse_args()
    interrupt_on_sigterm()
    print(describe(facts()))
    if options.case == "pipeline":
        pipeline(options.rounds, options.seconds, options.synced)
        return
    with running(Dledger()) as dledger:
        uvloop.run(sends(dledger.nameserver, options.rounds, options.remembered))


if __name__ == "__main__":
    main()
