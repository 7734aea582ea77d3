"""A cluster of processes with users grows to three broker groups and shrinks again, under load."""

from __future__ import annotations

import asyncio
import itertools
import subprocess
import sys
import threading
from collections import Counter
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path

import pytest

from cli.cluster import LocalCluster
from cli.cluster.layout import ClusterSpec, plan, with_group
from cli.cluster.local_files import save_layout
from dledger import (
    Admin,
    AsyncAdmin,
    DLedgerError,
    Message,
    Producer,
    PushConsumer,
    SimpleConsumer,
    TransactionProducer,
    TransactionState,
)
from dledger.access.credentials import make_credentials, write_credentials
from dledger.client.admin.users import UserRule
from dledger.client.config import (
    ProducerConfig,
    PushConsumerConfig,
    SessionConfig,
    SimpleConsumerConfig,
)
from tests.support.ports import free_port_base
from tests.support.waiting import wait_until

SHOP = {"access_key": "shop", "secret_key": "a secret of this test"}
RULES = [
    UserRule(resource="Topic:*", actions=("Pub", "Sub")),
    UserRule(resource="Group:*", actions=("Sub",)),
]
PAUSE_S = 0.05
LISTED_TIMERS_MAX = 1000  # by one request


def dledger(*words: str) -> None:
    subprocess.run([sys.executable, "-m", "dledger", *words], check=True, timeout=300)


class Load:
    """Producers and consumers of every message type, with a record of their messages."""

    def __init__(self, nameserver: str, session: SessionConfig) -> None:
        self.sent: set[str] = set()
        self.consumed: Counter[str] = Counter()
        self.failures: list[str] = []
        self.used: Counter[str] = Counter()  # keyed sends by broker group
        self.stop_sending, self.stop_consuming = threading.Event(), threading.Event()
        self._place = {"nameserver": nameserver, **SHOP}
        self._session = session

    def start(self, stack: ExitStack) -> Callable[[], None]:
        """Start all clients, and return a function that waits until the sends have stopped."""
        place, session = self._place, self._session
        sending, pushing = ProducerConfig(session=session), PushConsumerConfig(session=session)
        producer = stack.enter_context(Producer("shop", config=sending, **place))
        transactions = stack.enter_context(
            TransactionProducer(
                "bookings", checker=lambda _: TransactionState.COMMIT, config=sending, **place
            )
        )
        consumers = [
            stack.enter_context(
                PushConsumer(t, subscriptions={t: "*"}, ordered=ordered, config=pushing, **place)
            )
            for t, ordered in (("t", False), ("keyed", True))
        ]
        popping = SimpleConsumerConfig(session=session)
        popper = SimpleConsumer("urgent", subscriptions={"urgent": "*"}, config=popping, **place)
        stack.enter_context(popper)
        pool = stack.enter_context(ThreadPoolExecutor(4))
        for consumer in consumers:
            pool.submit(consumer.run, self._handle)
            stack.callback(consumer.stop)
        stack.callback(self.stop_consuming.set)
        stack.callback(self.stop_sending.set)
        pool.submit(self._pop, popper)
        return pool.submit(self._send, producer, transactions).result

    def expected(self, kind: str) -> set[str]:
        return {body for body in self.sent if body.startswith(kind)}

    def missing(self) -> set[str]:
        return self.sent - self.expected("far") - set(self.consumed)

    def _send(self, producer: Producer, transactions: TransactionProducer) -> None:
        def keyed(body: bytes) -> None:
            result = producer.send(Message("keyed", body), shard_key=body.decode())
            self.used[result.queue.broker_name] += 1

        def transaction(state: TransactionState) -> Callable[[bytes], object]:
            return lambda body: transactions.send(Message("t", body), lambda *_: state)

        kinds: dict[str, Callable[[bytes], object]] = {
            "plain": lambda body: producer.send(Message("t", body)),
            "batch": lambda body: producer.send_batch([Message("t", body)]),
            "keyed": keyed,
            "urgent": lambda body: producer.send(Message("urgent", body), priority=len(body) % 3),
            "soon": lambda body: producer.send(Message("t", body), delay=4),
            "far": lambda body: producer.send(Message("t", body, keys=[body.decode()]), delay=3600),
            "retry": lambda body: producer.send(Message("t", body)),
            "dead": lambda body: producer.send(Message("t", body)),
            "committed": transaction(TransactionState.COMMIT),
            "checked": transaction(TransactionState.UNKNOWN),
        }
        for number in itertools.count():
            if number == LISTED_TIMERS_MAX:
                del kinds["far"]
            for kind, send in kinds.items():
                body = f"{kind}-{number}"
                try:
                    send(body.encode())
                    self.sent.add(body)
                except DLedgerError as error:
                    self.failures.append(f"{body}: {error!r}")
            if self.stop_sending.wait(PAUSE_S):
                return

    def _handle(self, message) -> None:
        body = message.body.decode()
        if body.startswith("retry") and not message.reconsume_times:
            message.nack(delay=4)
            return
        if body.startswith("dead"):
            message.nack(dead_letter=True)
        self.consumed[body] += 1

    def _pop(self, consumer: SimpleConsumer) -> None:
        while not self.stop_consuming.is_set():
            try:
                for message in consumer.receive(32, invisible_s=5, wait_s=1):
                    self.consumed[message.body.decode()] += 1
                    consumer.ack(message)
            except DLedgerError:  # the message is delivered again
                self.stop_consuming.wait(PAUSE_S)


def grow_and_shrink(
    home: Path,
    monkeypatch: pytest.MonkeyPatch,
    *,
    replicas: int,
    route_poll_s: float,
    meanwhile: Callable[[LocalCluster, str], object] = lambda _cluster, _name: None,
) -> Load:
    """Add two broker groups and retire the first two. `meanwhile` runs before each retirement."""
    write_credentials(home / "own.toml", make_credentials())
    monkeypatch.delenv("DLEDGER_NAMESERVER", raising=False)
    monkeypatch.setenv("DLEDGER_CREDENTIALS", str(home / "own.toml"))
    settings = {
        "access": {"credentials": str(home / "own.toml")},
        "transactions": {"immunity_s": 1, "check_interval_s": 1},
    }
    base = free_port_base(1 + 9 * replicas)
    spec = ClusterSpec(replicas=replicas, port_base=base, settings=settings)
    save_layout(home / "data", plan(spec))
    cluster = LocalCluster(home / "data")
    with ExitStack() as stack:
        stack.callback(cluster.stop)
        data, place = ("--data", str(cluster.directory)), ("--nameserver", cluster.nameserver)
        dledger("up", "--detach", *data)
        for line in ("t", "keyed", "urgent --priorities 3"):
            dledger("topic", "create", *line.split(), *place)
        dledger("user", "create", "ops", "--super", "--out", f"{home}/ops.toml", *place)
        monkeypatch.setenv("DLEDGER_CREDENTIALS", str(home / "ops.toml"))
        with Admin(nameserver=cluster.nameserver) as admin:
            admin.users().create("shop", SHOP["secret_key"])
            admin.users().grant("shop", RULES)
        load = Load(cluster.nameserver, SessionConfig(route_poll_s=route_poll_s))
        wait_for_sends = load.start(stack)

        # Begin as if an earlier `add` had been interrupted before it started the replicas.
        grown = with_group(cluster.layout, replicas)
        save_layout(cluster.directory, grown, new_replicas=[r.id for r in grown.groups[1].replicas])
        for name in ("broker-b", "broker-c"):
            dledger("broker-group", "add", "--replicas", str(replicas), *data)
            cluster.refresh()
            assert cluster.layout.groups[-1].name == name
        wait_until(lambda: sum(count > 5 for count in load.used.values()) == 3, lambda: load.used)
        for name in ("broker-a", "broker-b"):
            meanwhile(cluster, name)
            grace = str(route_poll_s + 2)
            dledger("broker-group", "retire", name, "--grace", grace, *data)
            assert cluster.pid(f"{name}-0") is None
        load.stop_sending.set()
        wait_for_sends()
        wait_until(lambda: not load.missing())

        def dead_letters() -> set[str]:
            with Admin(nameserver=cluster.nameserver) as admin:
                letters = admin.dead_letters()
                found = (letter for q in letters.queues("t") for letter in letters.read(q))
                return {letter.message.body.decode() for letter in found}

        wait_until(lambda: dead_letters() >= load.expected("dead"))
        assert waiting_keys(cluster.nameserver) >= load.expected("far")
        cluster.refresh()
        assert [group.name for group in cluster.status().groups] == ["broker-c"]
        dledger("topic", "list", *place)
    return load


def waiting_keys(nameserver: str) -> set[str]:
    async def main() -> set[str]:
        async with AsyncAdmin(nameserver=nameserver) as admin:
            [found] = (
                await admin.waiting().timers("t", count_max=LISTED_TIMERS_MAX)
            ).found.values()
            return {timer.keys for timer in found.timers}

    return asyncio.run(main())


def test_no_message_is_lost_and_no_send_fails(tmp_path: Path, monkeypatch) -> None:
    load = grow_and_shrink(tmp_path, monkeypatch, replicas=1, route_poll_s=0.5)
    assert load.failures == []
