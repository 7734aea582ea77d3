"""Tests that no consumer acknowledges a message whose inbox record was rolled back unnoticed."""

import asyncio
import contextlib
import itertools
import threading

import pytest
import sqlalchemy as sa
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column

from dledger import Message, Producer, PushConsumer, SimpleConsumer
from dledger.errors import ReceiptHandleError
from dledger.inbox.sqlalchemy import Inbox
from dledger.testing import LocalCluster
from tests.support.waiting import wait_until

NUMBERS = itertools.count()


class Base(DeclarativeBase):
    pass


class Account(Base):
    __tablename__ = "accounts"
    id: Mapped[int] = mapped_column(primary_key=True)


inbox = Inbox(Base.metadata)


@pytest.fixture(scope="module")
def cluster():
    with LocalCluster(replicas=1) as cluster:
        yield cluster


@pytest.fixture
def engine(tmp_path):
    engine = sa.create_engine(f"sqlite:///{tmp_path}/db", poolclass=sa.NullPool)
    Base.metadata.create_all(engine)
    with engine.begin() as connection:
        connection.execute(sa.insert(Account).values(id=1))
    return engine


@pytest.fixture
def place(cluster):
    """Return the arguments of a consumer of a topic with two messages."""
    cluster.create_topic(topic := f"undone_{next(NUMBERS)}", queue_count=1)
    with Producer(nameserver=cluster.nameserver) as producer:
        producer.send_batch([Message(topic, b"first"), Message(topic, b"second")])
    return {"group": topic, "subscriptions": {topic: "*"}, "nameserver": cluster.nameserver}


def catch_a_failed_flush(session, message):
    with session.begin():
        inbox.record(session, message)
        with contextlib.suppress(sa.exc.IntegrityError):
            session.add(Account(id=1))
            session.flush()


def omit_the_commit(session, message):
    inbox.record(session, message)


def roll_back(session, message):
    inbox.record(session, message)
    session.rollback()


def repeat_the_transaction(session, message):
    roll_back(session, message)
    assert inbox.record(session, message)
    session.commit()


def commit_another_scope(session, message):
    roll_back(session, message)
    inbox.record(session, message, scope=message.topic + "-other")
    session.commit()


@pytest.mark.parametrize("is_async", [False, True])
@pytest.mark.parametrize(
    "handle",
    [
        catch_a_failed_flush,
        omit_the_commit,
        roll_back,
        commit_another_scope,
        repeat_the_transaction,
    ],
)
def test_only_a_committed_record_allows_an_acknowledgement(engine, place, handle, is_async):
    async def main():
        url = engine.url.set(drivername="sqlite+aiosqlite")
        async with AsyncSession(create_async_engine(url, poolclass=sa.NullPool)) as session:
            await session.run_sync(handle, message)

    with SimpleConsumer(**place) as consumer:
        [message] = consumer.receive(1)
        if is_async:
            asyncio.run(main())
        else:
            with Session(engine) as session:
                handle(session, message)
        refused = pytest.raises(ReceiptHandleError, match="rolled its work back")
        with contextlib.nullcontext() if handle is repeat_the_transaction else refused:
            consumer.ack(message)


def test_a_handler_may_acknowledge_after_an_exception_has_left_its_block(engine, place):
    async def main():
        url = engine.url.set(drivername="sqlite+aiosqlite")
        session = AsyncSession(create_async_engine(url, poolclass=sa.NullPool))
        async with session, session.begin():
            await inbox.record_async(session, message)
            session.add(Account(id=1))

    with SimpleConsumer(**place) as consumer:
        [message] = consumer.receive(1)
        with pytest.raises(sa.exc.IntegrityError), Session(engine) as session, session.begin():
            inbox.record(session, message)
            session.add(Account(id=1))
        with pytest.raises(sa.exc.IntegrityError):
            asyncio.run(main())
        consumer.ack(message)


@pytest.mark.parametrize("kind", ["push", "manual", "block", "ordered batches", "simple"])
def test_a_handler_that_returns_gets_the_message_again(cluster, engine, place, caplog, kind):
    seen, is_back = [], threading.Event()

    def handle(message):
        is_first = message.body == b"first"
        if is_first and b"first" in seen:
            is_back.set()
        elif is_first:
            with Session(engine) as session:
                catch_a_failed_flush(session, message)
        seen.append(message.body)
        if kind == "manual":
            consumer.ack(message)

    if kind == "simple":
        consumer = SimpleConsumer(**place)
    else:
        options = {"manual_ack": kind == "manual", "ordered": kind == "ordered batches"}
        consumer = PushConsumer(**place, consume_from="earliest", **options)

    def run():
        if kind == "ordered batches":
            consumer.run_batches(lambda messages: [handle(each) for each in messages])
        elif kind == "block":
            for message in consumer:
                with message:
                    handle(message)
        else:
            consumer.run(handle)

    with consumer:
        (thread := threading.Thread(target=run)).start()
        wait_until(lambda: cluster.advance(seconds=5) or is_back.wait(0.1))
    thread.join()
    assert "inbox record was rolled back" in caplog.text


def test_an_acknowledgement_before_the_commit_is_reported(engine, place, caplog):
    with SimpleConsumer(**place) as consumer:
        [message] = consumer.receive(1)
        with message, engine.begin() as connection:
            inbox.record(connection, message)
        assert "acknowledged before" not in caplog.text
        [message] = consumer.receive(1)
        with engine.begin() as connection, message:
            inbox.record(connection, message)
        assert "acknowledged before" in caplog.text


def test_each_consumer_group_is_a_scope_unless_they_share_one(engine, place, caplog):
    found = []
    for group in ("a", "b"):
        with SimpleConsumer(**place | {"group": place["group"] + group}) as consumer:
            [message] = consumer.receive(1)
        for scope in (None, None, "shared"):
            assert "share an inbox scope" not in caplog.text
            with engine.begin() as connection:
                found.append(inbox.record(connection, message, scope=scope))
    assert found == [True, False, True, True, False, False]
    assert "share an inbox scope" in caplog.text
