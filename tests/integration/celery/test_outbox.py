"""Tests of Celery tasks that go through the outbox."""

import asyncio
import contextlib
import contextvars
import itertools
import json
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Annotated
from unittest.mock import Mock

import httpx
import kombu.pools
import pytest
import sqlalchemy as sa
from celery import Task, chain, chord, current_app, group, signals, signature
from fastapi import Depends, FastAPI
from kombu import Exchange, Queue
from kombu.common import Broadcast
from kombu.exceptions import EncodeError, OperationalError
from opentelemetry.sdk.trace import TracerProvider
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import Session

from dledger import Admin
from dledger.celery.cluster_client import CLUSTER_CLIENTS
from dledger.celery.outbox.sqlalchemy import OutboxCelery
from dledger.errors import InvalidParameterError, MessageRejectedError
from dledger.opentelemetry import Instrumentor
from dledger.outbox import Relay
from dledger.outbox.sqlalchemy import Outbox
from dledger.testing import LocalCluster
from tests.support.celery_workers import start_worker
from tests.support.databases import database_server
from tests.support.ports import free_port
from tests.support.stored import messages_in
from tests.support.waiting import until, wait_until

NUMBERS = itertools.count()
ROUTED = Queue("mail", Exchange("jobs", "topic"), "mail.#")


@pytest.fixture(scope="module")
def cluster():
    with LocalCluster(replicas=1) as cluster:
        yield cluster
        kombu.pools.reset()
        CLUSTER_CLIENTS.close()


class Shop:
    """An application in a namespace of its own, with an outbox and some tasks."""

    def __init__(self, cluster, folder, nameserver=None, **settings):
        self.cluster, self.name = cluster, f"shop{next(NUMBERS)}"
        self.path = folder / self.name
        self.engine = sa.create_engine(f"sqlite:///{self.path}", poolclass=sa.NullPool)
        self.outbox = Outbox(metadata := sa.MetaData())
        metadata.create_all(self.engine)
        url = f"dledger://{nameserver or cluster.nameserver}/{self.name}"
        self.app = app = OutboxCelery("shop", broker=url, set_as_current=False)
        app.conf.update(result_chord_retry_interval=0.1, **settings)
        self.ran = []

        @app.task(name="add", shared=False)
        def add(*numbers):
            self.ran.append(numbers)
            return sum(numbers)

        @app.task(name="total", shared=False)
        def total(numbers):
            return sum(numbers)

        self.add, self.total = add, total

    @contextlib.contextmanager
    def transaction(self):
        with (
            Session(self.engine) as session,
            session.begin(),
            self.app.outbox(self.outbox, session),
        ):
            yield session

    def relay(self):
        with Relay(self.outbox.store(self.engine), nameserver=self.cluster.nameserver) as relay:
            return sum(iter(relay.run_once, 0))

    def stored(self):
        """Return the topics of the namespace, each with its settings and its messages."""
        with Admin(nameserver=self.cluster.nameserver) as admin:
            return {
                topic.partition("|")[2]: (
                    [
                        (c.write_queue_count, c.attributes.get("message.type"))
                        for c in admin.topic(topic).values()
                    ],
                    messages_in(self.cluster, topic),
                )
                for topic in admin.topics()
                if topic.startswith(f"{self.name}|")
            }

    def count(self):
        return sum(len(messages) for _, messages in self.stored().values())


@pytest.fixture
def make_shop(cluster, tmp_path):
    with contextlib.ExitStack() as stack:

        def make(**settings):
            shop = Shop(cluster, tmp_path, **settings)
            stack.callback(shop.app.close)
            return shop

        yield make


def comparable(shop):
    def fields(message):
        properties = {**message.properties, "UNIQ_KEY": message.unique_key == "id-1"}
        for name in ("REAL_TOPIC", "REAL_QID"):  # of a delayed task: its namespace, and any queue
            properties.pop(name, None)
        priority_queue = "_SYS_MSG_PRIORITY_" in properties and message.queue_id
        return message.body, properties, priority_queue

    found = shop.stored().items()
    return {topic: (config, [fields(m) for m in messages]) for topic, (config, messages) in found}


@pytest.mark.parametrize(
    ("settings", "options"),
    [
        ({}, {"headers": {"tenant": "é"}, "expires": 3600.0, "time_limit": 5}),
        ({"task_routes": {"add": {"queue": "mail.out"}}}, {"serializer": "pickle"}),
        ({"broker_transport_options": {"queue_name_prefix": "eu-"}}, {"compression": "zlib"}),
        ({"task_queue_max_priority": 9}, {"priority": 7}),
        ({"task_queue_max_priority": 9}, {}),
        ({"task_queues": [ROUTED]}, {"queue": "mail", "routing_key": "mail.eu"}),
        ({"task_queues": [Broadcast("all")]}, {"queue": "all"}),
        ({"task_protocol": 1}, {}),
        ({}, {"eta": timedelta(hours=1)}),
    ],
)
def test_the_cluster_gets_what_the_transport_would_have_sent(
    cluster, make_shop, monkeypatch, settings, options
):
    now = datetime.now(UTC)
    direct, relayed = make_shop(**settings), make_shop(**settings)
    for shop in (direct, relayed):
        monkeypatch.setattr(shop.app, "now", lambda: now)
    options = {"task_id": "id-1", "reply_to": "me", **options}
    if "eta" in options:
        options["eta"] += now.replace(microsecond=0)
    direct.add.apply_async((1, 2), **options)
    with relayed.transaction():
        relayed.add.apply_async((1, 2), **options)
    assert relayed.count() == 0
    assert relayed.relay() == 1
    if "eta" in options:
        assert relayed.count() == 0
        cluster.advance(hours=2)
    copies = 2 if ROUTED in settings.get("task_queues", ()) else 1
    wait_until(lambda: (direct.count(), relayed.count()) == (copies, copies))
    assert comparable(relayed) == comparable(direct)


def test_a_task_runs_if_and_only_if_its_transaction_commits(make_shop):
    shop = make_shop(result_backend="rpc://")
    with pytest.raises(ZeroDivisionError), shop.transaction():
        shop.add.delay(1, 1)
        raise ZeroDivisionError
    with shop.transaction() as session:
        result = shop.add.delay(2, 3)
        with session.begin_nested() as savepoint:
            shop.add.delay(4, 4)
            savepoint.rollback()
    assert shop.relay() == 1
    with start_worker(shop.app):
        assert result.get(timeout=60) == 5
    assert shop.ran == [(2, 3)]


def test_no_part_of_a_canvas_bypasses_the_outbox(make_shop):
    shop = make_shop(result_backend="cache+memory://")
    add, total = shop.add, shop.total

    def send():
        return [
            chain(add.s(1), add.s(2), add.s(3)).delay(),
            group(add.s(1), add.s(2) | add.s(3)).delay(),
            chord([add.s(1), add.s(2)], total.s()).delay(),
            chord([], total.s()).delay(),
            (group(add.s(4), add.s(5)) | total.s() | add.s(1)).delay(),
            shop.app.send_task("add", (7,)),
        ]

    with shop.transaction() as session:
        send()
        session.rollback()
    assert (shop.relay(), shop.count()) == (0, 0)
    with shop.transaction():
        results = send()
    assert shop.relay() == 9
    with start_worker(shop.app):
        assert [each.get(timeout=60, interval=0.05) for each in results] == [6, [1, 5], 3, 0, 10, 7]


@pytest.mark.parametrize("how", ["retry", "task", "chain", "group"])
def test_a_retry_or_a_replacement_survives_the_rollback_that_it_causes(make_shop, tmp_path, how):
    shop = make_shop(result_backend=f"db+sqlite:///{tmp_path}/results")  # chords poll there
    add = shop.add
    others = {"task": add.s(3), "chain": add.s(1) | add.s(2), "group": group(add.s(3))}

    @shop.app.task(bind=True, name="fickle", shared=False)
    def fickle(self):
        if self.request.retries:
            return 3
        with shop.transaction():
            add.delay(99)
            raise self.retry(countdown=0) if how == "retry" else self.replace(others[how])

    with start_worker(shop.app):
        assert fickle.delay().get(timeout=60, interval=0.05) == ([3] if how == "group" else 3)
    assert shop.relay() == 0
    assert (99,) not in shop.ran


def test_a_replacement_that_drops_its_options_survives_the_rollback(make_shop):
    shop = make_shop()

    @shop.app.task(bind=True, base=Task, name="split", shared=False)
    def split(self):
        with shop.transaction():
            raise self.replace(shop.add.chunks([(1,), (2,), (3,)], 2))

    @shop.app.task(name="caller", shared=False)
    def caller():
        split()

    with start_worker(shop.app):
        caller.delay()
        wait_until(lambda: sorted(shop.ran) == [(1,), (2,), (3,)])


def test_a_task_that_is_added_to_a_chord_is_sent_at_once(make_shop):
    shop = make_shop()

    @shop.app.task(bind=True, name="grow", shared=False)
    def grow(self):
        with shop.transaction():
            self.add_to_chord(shop.add.s(1))

    grow.backend = Mock()
    grow.push_request(group="g", chord={"task": "add"})
    grow.run()
    assert (grow.backend.add_to_chord.call_count, shop.count(), shop.relay()) == (1, 1, 0)


def test_signals_fire_and_the_event_waits_for_the_commit(make_shop):
    shop, seen = make_shop(task_send_sent_event=True), []

    def before(headers, **_):
        headers["stamp"] = "by a signal"

    def after(headers, **_):
        seen.append(headers["id"])

    with contextlib.ExitStack() as stack, shop.transaction():
        for signal, receiver in (
            (signals.before_task_publish, before),
            (signals.after_task_publish, after),
        ):
            signal.connect(receiver)
            stack.callback(signal.disconnect, receiver)
        result = shop.add.delay(1)
    assert (seen, shop.count(), shop.relay()) == ([result.id], 0, 2)
    stored = shop.stored()
    assert b"by a signal" in stored["celery"][1][0].body
    [(queue_count, _)], [event] = stored["celeryev%exchange"]
    assert (queue_count, event.tags) == (1, "task%2Esent")


def test_a_task_stays_in_the_trace_of_its_caller(make_shop):
    shop, provider, instrumentor = make_shop(), TracerProvider(), Instrumentor()
    instrumentor.instrument(tracer_provider=provider)
    try:
        with provider.get_tracer("test").start_as_current_span("web") as span, shop.transaction():
            shop.add.delay(1)
        assert shop.relay() == 1
    finally:
        instrumentor.uninstrument()
    [task] = shop.stored()["celery"][1]
    assert f"{span.get_span_context().trace_id:032x}" in task.properties["traceparent"]


def test_a_commit_needs_no_broker_unless_a_binding_is_undeclared(make_shop, caplog):
    queues = [Queue("celery", Exchange("celery"), "celery"), ROUTED]
    down = f"127.0.0.1:{free_port()}"
    shop = make_shop(nameserver=down, task_queues=queues, broker_connection_timeout=0.5)
    with shop.transaction():
        shop.add.delay(1)
        shop.add.apply_async((2,), countdown=0.01)
        with pytest.raises(OperationalError, match="cannot bind"):
            shop.add.apply_async((3,), queue="mail", routing_key="mail.eu")
    assert caplog.text.count("cannot declare a queue") == 1
    assert shop.relay() == 2
    wait_until(lambda: shop.count() == 2)
    assert all("DL_TASK" in message.properties for message in shop.stored()["celery"][1])


def test_tasks_that_are_committed_during_an_outage_run_after_it(cluster, make_shop):
    shop = make_shop(task_queues=[ROUTED], task_default_queue="mail")
    with shop.transaction():
        shop.add.apply_async((1,), routing_key="mail.eu")
    cluster.kill_leader()
    try:
        with shop.transaction():
            shop.add.apply_async((2,), routing_key="mail.us")
    finally:
        cluster.restart()
        cluster.wait_until_serving()
    assert shop.relay() == 2
    with start_worker(shop.app):
        wait_until(lambda: sorted(shop.ran) == [(1,), (2,)])


def test_what_the_relay_could_not_send_is_refused_at_the_call(make_shop):
    shop, other = make_shop(), make_shop()
    with shop.transaction(), other.app.connection_for_write() as connection:
        with pytest.raises(InvalidParameterError, match="only to the application's broker"):
            shop.add.apply_async(connection=connection)
        with pytest.raises(InvalidParameterError, match="only to the application's broker"):
            shop.add.apply_async(producer=kombu.Producer(connection))
        with pytest.raises(InvalidParameterError, match="use a dledger:// broker URL"):
            shop.add.apply_async(connection=kombu.Connection("memory://"))
        with pytest.raises(EncodeError):
            shop.add.delay(object())
        with pytest.raises(OperationalError) as too_large:
            shop.add.delay("x" * (5 << 20))
        assert isinstance(too_large.value.__cause__, MessageRejectedError)
        inherited = contextvars.copy_context()
    with pytest.raises(InvalidParameterError, match="block has ended"):
        inherited.run(shop.add.delay)
    assert (shop.relay(), shop.count()) == (0, 0)


def test_tasks_outside_the_outbox_are_not_held(make_shop):
    shop, eager = make_shop(), make_shop(task_always_eager=True)
    with shop.transaction(), shop.app.without_outbox():
        shop.add.delay(1)
    shop.add.delay(2)
    with eager.transaction():
        assert eager.add.delay(1, 2).result == 3
    assert (shop.count(), shop.relay(), eager.relay()) == (2, 0, 0)


def test_asyncio(make_shop):
    shop = make_shop()

    async def main():
        engine = create_async_engine(f"sqlite+aiosqlite:///{shop.path}", poolclass=sa.NullPool)
        async with AsyncSession(engine) as session:
            with pytest.raises(InvalidParameterError, match="use apply_in_outbox"):
                shop.app.outbox(shop.outbox, session)
            await shop.app.apply_in_outbox(shop.outbox, session, shop.add.s(1))
            await session.rollback()
            tasks = group(shop.add.s(2), shop.add.s(3))
            await shop.app.apply_in_outbox(shop.outbox, session, tasks, queue="mail")
            await session.commit()

    shop.app.conf.result_backend = "cache+memory://"
    asyncio.run(main())
    assert (shop.count(), shop.relay()) == (0, 2)
    assert len(shop.stored()["mail"][1]) == 2


def post(api, path="/"):
    async def main():
        async with httpx.AsyncClient(transport=httpx.ASGITransport(api)) as client:
            return await client.post(f"http://shop{path}")

    return asyncio.run(main())


@pytest.mark.parametrize("is_async", [False, True])
def test_a_block_in_a_threaded_dependency_sends_no_task(make_shop, is_async):
    shop, api = make_shop(), FastAPI()

    def database():
        with shop.transaction() as session:
            yield session

    def order(session: Annotated[Session, Depends(database)]):
        session.execute(sa.select(1))
        shop.add.delay(1)

    async def order_async(session: Annotated[Session, Depends(database)]):
        order(session)

    api.post("/")(order_async if is_async else order)
    with pytest.raises(InvalidParameterError, match="does not apply to this code"):
        post(api)
    assert (shop.relay(), shop.count()) == (0, 0)


def test_a_block_whose_context_is_gone_fails_and_leaves_no_trace(make_shop):
    shop, stack = make_shop(), contextlib.ExitStack()
    session = contextvars.copy_context().run(stack.enter_context, shop.transaction())
    for call in (shop.add.delay, lambda: session.execute(sa.select(1)), stack.close):
        with pytest.raises(InvalidParameterError, match="does not apply to this code"):
            call()
    with shop.transaction():  # an unrelated task overlaps with a correct block
        contextvars.Context().run(shop.add.delay, 2)
    assert (shop.relay(), shop.count()) == (0, 1)


def test_a_block_in_an_async_dependency_applies_to_a_threaded_endpoint(make_shop):
    shop, api = make_shop(), FastAPI()

    async def database():
        with shop.transaction() as session:
            yield session

    api.post("/", dependencies=[Depends(database)])(lambda: shop.add.delay(1).id)
    assert post(api).status_code == 200
    assert (shop.count(), shop.relay()) == (0, 1)


def test_another_thread_sends_at_once_unless_it_has_used_the_transaction(make_shop, caplog):
    shop = make_shop()
    with ThreadPoolExecutor(1) as pool:
        with shop.engine.begin() as connection, shop.app.outbox(shop.outbox, connection):
            pool.submit(shop.add.delay, 1).result()
            assert "a task is sent at once" in caplog.text
            pool.submit(connection.execute, sa.select(1)).result().close()
            with pytest.raises(InvalidParameterError, match="does not apply to this code"):
                pool.submit(shop.add.delay, 2).result()
        pool.submit(shop.add.delay, 3).result()
    assert (shop.relay(), shop.count()) == (0, 2)


@pytest.mark.parametrize("connect", [Session, sa.Engine.connect])
def test_a_task_after_the_last_commit_of_its_block_is_reported(make_shop, caplog, connect):
    shop = make_shop()
    with shop.transaction() as session:
        session.begin_nested().commit()
        shop.add.delay(1)
    for is_late in (False, True):
        with connect(shop.engine) as transaction, shop.app.outbox(shop.outbox, transaction):
            for _ in range(2):
                shop.add.delay(2)
                transaction.commit()
            if is_late:
                shop.add.delay(3)
        assert ("after the block's last commit" in caplog.text) == is_late
    assert shop.relay() == 5


async def apply_in_outbox(shop, signature):
    engine = create_async_engine(f"sqlite+aiosqlite:///{shop.path}", poolclass=sa.NullPool)
    async with engine.begin() as connection:
        return await shop.app.apply_in_outbox(shop.outbox, connection, signature)


def test_the_event_loop_runs_while_a_declaration_waits_for_the_broker(cluster, make_shop):
    shop, published = make_shop(result_backend="rpc://"), []

    async def main():
        applying = asyncio.create_task(apply_in_outbox(shop, shop.add.s(1, 2)))
        await until(lambda: published or applying.done())
        assert not applying.done()
        cluster.resume()
        return await applying

    def pause(**_):
        cluster.pause(cluster.leader())
        published.append(True)

    signals.before_task_publish.connect(pause)
    try:
        result = asyncio.run(main())
    finally:
        signals.before_task_publish.disconnect(pause)
        cluster.resume()
    assert shop.relay() == 1
    with start_worker(shop.app):
        assert shop.app.AsyncResult(result.id).get(timeout=60) == 3


def test_a_coroutine_applies_a_group_with_the_current_application_of_its_thread(make_shop):
    shop, previous = make_shop(), current_app._get_current_object()
    shop.app.set_current()
    try:
        asyncio.run(apply_in_outbox(shop, group(shop.add.s(1), signature("billing.charge"))))
    finally:
        previous.set_current()
    assert (shop.count(), shop.relay()) == (0, 2)


def test_a_task_that_a_coroutine_applies_knows_its_parent(make_shop):
    shop = make_shop(task_inherit_parent_priority=True)

    @shop.app.task(name="parent", shared=False)
    def parent():
        asyncio.run(apply_in_outbox(shop, child.s()))

    @shop.app.task(bind=True, name="child", shared=False)
    def child(self):
        request = self.request
        shop.ran.append((request.parent_id, request.root_id, request.delivery_info["priority"]))

    with start_worker(shop.app):
        result = parent.apply_async(priority=2)
        wait_until(shop.relay)
        assert wait_until(lambda: shop.ran) == [(result.id, result.id, 2)]


@pytest.mark.slow
def test_django(cluster):
    program = Path(__file__).with_name("django_outbox_program.py")
    with database_server("postgresql") as server:
        command = [sys.executable, program, cluster.nameserver, json.dumps(server.django_settings)]
        done = subprocess.run(command, capture_output=True, text=True, timeout=200)
    assert done.returncode == 0, done.stderr


def test_the_rpc_backend_needs_the_broker_unless_the_result_is_ignored(make_shop):
    down = f"127.0.0.1:{free_port()}"
    shop = make_shop(nameserver=down, result_backend="rpc://", broker_connection_timeout=0.5)
    with shop.transaction():
        shop.add.apply_async((1,), ignore_result=True)
        with pytest.raises(OperationalError):
            shop.add.delay(2)
    assert shop.relay() == 1


@pytest.mark.parametrize("is_group", [False, True])
def test_no_producer_of_the_pool_is_kept_while_a_row_is_inserted(make_shop, is_group):
    shop = make_shop(result_backend="cache+memory://")
    engine = create_async_engine(f"sqlite+aiosqlite:///{shop.path}", poolclass=sa.NullPool)
    pool, inserts = shop.app.producer_pool, []

    def take_all_producers(*_):
        with contextlib.ExitStack() as stack:
            inserts.append([stack.enter_context(pool.acquire()) for _ in range(pool.limit)])

    async def main():
        async with engine.begin() as connection:
            signature = group(shop.add.s(1)) if is_group else shop.add.s(1)
            await shop.app.apply_in_outbox(shop.outbox, connection, signature)

    for each in (engine.sync_engine, shop.engine):
        sa.event.listen(each, "before_execute", take_all_producers)
    asyncio.run(main())
    with shop.transaction():
        (group(shop.add.s(2)) if is_group else shop.add.s(2)).delay()
    assert len(inserts) == 2


@pytest.mark.parametrize("kind", ["topic", "fanout"])
@pytest.mark.parametrize("in_transaction", [False, True])
def test_an_undeclared_exchange_has_its_configured_type(make_shop, kind, in_transaction):
    name = f"events-{kind}-{in_transaction}"  # unknown to the applications of other tests
    shop = make_shop(task_queues=[Queue("celery"), Queue("mail", Exchange(name, kind), "#")])
    with shop.transaction() if in_transaction else contextlib.nullcontext():
        shop.add.apply_async(exchange=name, routing_key=name)
    shop.relay()
    used = [topic for topic, (_, messages) in shop.stored().items() if messages]
    assert used == [f"{name}%exchange"]


def test_a_raw_publish_finds_the_configured_type_of_an_exchange(make_shop):
    shop = make_shop(task_queues=[Queue("mail", Exchange("raw", "fanout"))])
    with shop.app.producer_or_acquire() as producer:
        producer.publish("event", exchange="raw", routing_key="raw")
    assert [topic for topic, (_, messages) in shop.stored().items() if messages] == ["raw%exchange"]
