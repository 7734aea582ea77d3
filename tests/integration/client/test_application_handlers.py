"""Tests for the handlers, schedules and clients that an application creates itself."""

import asyncio
import dataclasses
import gc
import threading
import weakref

import pytest

from broker.server import Broker
from dledger import (
    Application,
    AsyncAdmin,
    AsyncApplication,
    AsyncProducer,
    AsyncSimpleConsumer,
    GroupConfig,
    Message,
    Producer,
    ReceivedMessage,
    SimpleConsumer,
)
from dledger.attributes import KEEP_UNTIL_CONSUMED
from dledger.codes import TTL_PROPERTY
from dledger.errors import ConfigError, DLedgerError, LocalProtocolError, NotPermittedError
from dledger.testing import LocalCluster
from tests.support.cluster import cluster
from tests.support.programs import stored
from tests.support.users import cluster_with_users
from tests.support.waiting import until, wait_until

NOWHERE = {"nameserver": "127.0.0.1:1"}


@dataclasses.dataclass
class Order:
    id: int


async def is_kept(admin, topic):
    configs = (await admin.topic(topic)).values()
    return all(each.attributes.get(KEEP_UNTIL_CONSUMED) == "true" for each in configs)


@pytest.mark.virtual_time
async def test_a_handler_retries_its_job_and_the_application_can_start_again(tmp_path):
    attempts = []
    async with cluster(tmp_path, 1) as running:
        app = AsyncApplication(nameserver=running.nameserver)

        @app.handler("t", group="g", retry_max=2)
        async def bill(order: Order, message: ReceivedMessage):
            attempts.append(message.reconsume_times)
            raise OSError

        await app.producer.send(Message("t", Order(1)))  # before the group exists
        async with app:
            assert app.is_healthy
            await asyncio.sleep(60)
            assert attempts == [0, 1, 2]
            first = app.producer
        assert "closed" in repr(first)
        assert not app.is_healthy
        async with app.lifespan(None):
            assert await app.admin.dead_letters().replay_all("g") == 1
            assert await app.admin.dead_letters().replay_all("g") == 0
            await asyncio.sleep(60)
    assert attempts == [0, 1, 2] * 2


@pytest.mark.virtual_time
async def test_a_topic_is_kept_unless_something_else_is_stated(tmp_path):
    async def ignore(_message):
        pass

    async with cluster(tmp_path, 1) as running:
        app = AsyncApplication(nameserver=running.nameserver)
        await app.admin.create_topic("short", retention_s=60)
        await app.admin.create_topic("dropped", keep_until_consumed=False)
        await app.admin.create_topic("left")
        await app.admin.create_topic("chats", lite=True)
        for topic in ("short", "dropped", "later"):
            app.handler(topic, group=topic)(ignore)
        app.handler("left", group="left", keep_until_consumed=False)(ignore)
        app.handler("chats", group="chats", lite_topics="*")(ignore)
        async with app:
            await asyncio.sleep(100)
            await app.producer.send(Message("later", b""))
            await asyncio.sleep(40)
            topics = "short", "dropped", "left", "later", "chats"
            assert [it for it in topics if await is_kept(app.admin, it)] == ["later", "chats"]


@pytest.mark.virtual_time
async def test_a_failed_consumer_is_reported_while_the_others_continue(tmp_path, caplog):
    seen = []

    async def note(message):
        seen.append(message.body)

    async with cluster(tmp_path, 1) as running:
        at = {"nameserver": running.nameserver}
        app = AsyncApplication(**at)
        app.handler("t", group="g")(note)
        app.consume(AsyncSimpleConsumer("h", subscriptions={"t": "*"}, **at), lambda _: yield_())
        await app.start()
        await app.producer.send(Message("t", b"1"))
        await until(lambda: not app.is_healthy)
        assert "a consumer has failed: group=h" in caplog.text
        await app.producer.send(Message("t", b"2"))
        await until(lambda: seen == [b"1", b"2"])
        with pytest.raises(LocalProtocolError, match="did not run"):
            await app.close()


@pytest.mark.virtual_time
async def test_a_job_that_exits_fails_alone_and_a_limit_applies_after_an_outage(tmp_path):
    attempts = []
    async with cluster(tmp_path, 1) as running:
        app = AsyncApplication(nameserver=running.nameserver)

        @app.handler("t", group="g", retry_max=0)
        async def report(message):
            attempts.append(message.reconsume_times)
            raise SystemExit(2)

        await app.producer.send(Message("t", b""))
        leader = await running.leader()
        await leader.crash()
        async with app:
            await asyncio.sleep(100)
            running.brokers[leader.config.replica_id] = restarted = Broker(leader.config)
            await restarted.start()
            await asyncio.sleep(100)
            assert app.is_healthy
    assert attempts == [0]


def yield_():
    yield


@pytest.mark.virtual_time
async def test_schedulers_store_each_run_once_and_never_early(tmp_path):
    class Ahead:
        monotonic = staticmethod(asyncio.get_running_loop().time)

        def wall_ms(self):
            return apps[0]._clock.wall_ms() + 25_000

    seen = []

    async def note(order: Order, message):
        seen.append((message.properties["due_at"], apps[0]._clock.wall_ms() % 10_000))

    async with cluster(tmp_path, 3) as running:
        apps = [AsyncApplication(nameserver=running.nameserver, clock=it) for it in (None, Ahead())]
        for app in apps:
            app.schedule("tick", Message("t", Order(1)), cron="*/10 * * * * *", catch_up_s=0)
        apps[0].handler("t", group="g")(note)
        await running.create_topic("t")
        async with apps[0], apps[1]:
            await asyncio.sleep(50)
            await running.kill_leader()
            await asyncio.sleep(50)
    assert len({due for due, _ in seen}) == len(seen) == 10
    assert all(late_ms < 2000 for _, late_ms in seen)


@pytest.mark.virtual_time
async def test_the_time_to_live_of_a_run_counts_from_its_due_time(tmp_path):
    async with cluster(tmp_path, 1) as running:
        app = AsyncApplication(nameserver=running.nameserver)
        await app.admin.create_topic("t", queue_count=1)
        await asyncio.sleep(120 - app._clock.wall_ms() / 1000 % 100)
        for ttl_s in (10, 50):
            app.schedule(f"{ttl_s}", Message("t", b"").with_ttl(ttl_s), every=100)
        subscriptions = {"subscriptions": {"t": "*"}, "nameserver": running.nameserver}
        async with app, AsyncSimpleConsumer("g", **subscriptions) as consumer:
            [message] = [each async for each in consumer.messages(idle_timeout_s=5)]
    assert 29_000 < int(message.properties[TTL_PROPERTY]) < 31_000


@pytest.fixture(scope="module")
def local():
    with LocalCluster(replicas=1) as running:
        yield running


async def test_a_plain_function_does_not_block_an_async_application(local):
    app, meeting = AsyncApplication(nameserver=local.nameserver), threading.Barrier(2)
    seen = []

    @app.handler("threads", group="threads", concurrency=2)
    def meet(order: Order):
        meeting.wait(60)
        with pytest.raises(LocalProtocolError, match="async def"):
            app.producer.send(Message("threads", order))
        seen.append(order.id)

    await app.producer.send_batch([Message("threads", Order(1)), Message("threads", Order(2))])
    async with app:
        await until(lambda: sorted(seen) == [1, 2])


async def test_a_blocking_application_applies_its_settings_after_an_outage(local):
    app, seen = Application(nameserver=local.nameserver), []
    app.handler("outage", group="outage", retry_max=3)(seen.append)
    app.schedule("tick", Message("outage", b""), every=0.5)
    killed = local.kill_leader()
    async with app.lifespan(), AsyncAdmin(nameserver=local.nameserver) as admin:
        await asyncio.to_thread(local.restart, killed)
        await until(lambda: seen)
        await until(lambda: is_kept(admin, "outage"))

        async def has_limit():
            return [it.retry_max for it in await admin.groups() if it.name == "outage"] == [3]

        await until(has_limit)


def test_a_dropped_application_and_its_resources_keep_running(local):
    class Pool:
        def start(self):
            started.append(weakref.ref(app))

        def close(self):
            pass

    local.create_topic("dropped")
    app, started = Application(nameserver=local.nameserver), []
    app.use(Pool())
    app.schedule("tick", Message("dropped", b""), every=0.1)
    app.start()
    app = None
    gc.collect()
    wait_until(lambda: stored(local, "dropped") > 5)
    started[0]().close()


def test_a_filter_with_commas_is_reported(caplog):
    Application().handler("t", group="g", expression="paid, refunded")
    assert "join them with ||" in caplog.text


def test_a_retry_limit_that_the_user_may_not_set_is_refused(tmp_path, caplog):
    with cluster_with_users(tmp_path, replicas=1) as users:
        user = users.user("worker", ("Topic:t", "Pub", "Sub"), ("Group:g", "Sub"))
        operator, app, seen = Application(**users.own), Application(**user), []
        app.handler("t", group="g", retry_max=3)(seen.append)
        with operator:
            operator.admin.create_topic("t")
            operator.admin.create_group(GroupConfig(name="g"))
            with pytest.raises(NotPermittedError):
                app.start()
            operator.admin.jobs().set_retry_max("g", 3)
        with app:
            app.producer.send(Message("t", b""))
            wait_until(lambda: seen and "dledger topic update t --keep" in caplog.text)


async def coroutine_function(_message):
    pass


def twice(app, **options):
    app.handler("t", group="g", retry_max=1)(print)
    app.handler(group="g", **options)(print)


@pytest.mark.parametrize(
    ("mistake", "text"),
    [
        (lambda app: app.handler("t", group="g")(coroutine_function), "async function"),
        (lambda app: app.handler("a topic", group="g"), "topic"),
        (lambda app: app.handler("t", group="g", concurrency="4"), "concurrency"),
        (lambda app: app.handler("t", group="g", retry_max=-2), "retry_max"),
        (lambda app: app.handler("t", group="g", lite_topics="*", expression="a"), "expression"),
        (lambda app: twice(app, topic="t"), "already has a handler"),
        (lambda app: twice(app, topic="u", retry_max=2), "differs"),
        (lambda app: app.use(AsyncProducer(**NOWHERE)), "AsyncApplication takes"),
        (lambda _: AsyncApplication().use(Producer(**NOWHERE)), "takes asyncio clients"),
        (
            lambda app: app.consume(
                AsyncSimpleConsumer("g", subscriptions={"t": "*"}, **NOWHERE), print
            ),
            "cannot run AsyncSimpleConsumer",
        ),
        (
            lambda _: AsyncApplication().consume(
                SimpleConsumer("g", subscriptions={"t": "*"}, **NOWHERE), print
            ),
            "cannot run SimpleConsumer",
        ),
        (lambda app: app.schedule("a", Message("t", b"")), "either every, or cron"),
        (lambda app: app.schedule("a", Message("t", b""), every=1, timezone="UTC"), "either"),
        (lambda app: app.schedule("a", "t", every=1), "pass Message"),
        (lambda app: app.schedule("a", Message("t", b""), every="60"), "every"),
        (lambda app: app.schedule("a", Message("t", b""), cron=5), "cron"),
        (lambda app: app.schedule("a", Message("t", "text"), every=1), "must be bytes"),
        (lambda app: app.schedule("a", Message("t", b"").with_delay(1), every=1), "delay"),
        (lambda app: app.schedule("a", Message("t", b"").with_dedup_id("x"), every=1), "dedup"),
        (lambda app: [app.schedule("a", Message("t", b""), every=n) for n in (1, 2)], "no other"),
    ],
)
def test_a_mistake_is_refused_where_it_is_made(mistake, text):
    with pytest.raises(DLedgerError, match=text):
        mistake(Application())


def test_the_environment_is_read_at_the_start(local, monkeypatch):
    monkeypatch.delenv("DLEDGER_NAMESERVER", raising=False)
    app = Application()
    app.handler("t", group="g")(print)
    with pytest.raises(ConfigError, match="DLEDGER_NAMESERVER"):
        app.start()
    monkeypatch.setenv("DLEDGER_NAMESERVER", local.nameserver)
    with app, pytest.raises(LocalProtocolError, match="is running"):
        app.handler("u", group="g")(print)
