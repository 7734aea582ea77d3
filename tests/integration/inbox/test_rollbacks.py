"""Tests of the acknowledgement of a message whose inbox record is not committed."""

import asyncio
import contextlib
import itertools
import threading

import pytest
import sqlalchemy as sa
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column

from dledger import Message, Producer, PushConsumer, SimpleConsumer
from dledger.errors import InvalidParameterError, ReceiptHandleError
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


def roll_back_a_failed_flush(session, message):
    inbox.record(session, message)
    try:
        session.add(Account(id=1))
        session.flush()
    except sa.exc.IntegrityError:
        session.rollback()
    session.commit()


def store_a_refusal(session, message):
    roll_back(session, message)
    session.add(Account(id=2))
    session.commit()


def catch_outside_the_block(session, message):
    with contextlib.suppress(sa.exc.IntegrityError), session.begin():
        inbox.record(session, message)
        session.add(Account(id=1))


def repeat_the_transaction(session, message):
    roll_back(session, message)
    assert inbox.record(session, message)
    session.commit()


def commit_after_a_rollback(connection, message):
    roll_back(connection, message)
    connection.execute(sa.insert(Account).values(id=2))
    connection.commit()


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
        roll_back_a_failed_flush,
        store_a_refusal,
        catch_outside_the_block,
        commit_another_scope,
        repeat_the_transaction,
    ],
)
def test_an_acknowledgement_after_a_rollback_is_refused_or_reported(
    engine, place, caplog, handle, is_async
):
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
        assert "inbox record" not in caplog.text
        if handle in (catch_a_failed_flush, omit_the_commit):
            with pytest.raises(ReceiptHandleError, match="inbox"):
                consumer.ack(message)
            return
        consumer.ack(message)
    assert ("record was rolled back" in caplog.text) == (handle is not repeat_the_transaction)


@pytest.mark.parametrize("handle", [omit_the_commit, roll_back, commit_after_a_rollback])
def test_a_connection_must_commit_or_roll_back_for_an_acknowledgement(engine, place, handle):
    with SimpleConsumer(**place) as consumer:
        [message] = consumer.receive(1)
        with engine.connect() as connection:
            handle(connection, message)
        [error] = consumer.ack_all([message])
    assert (error is None) == (handle is not omit_the_commit)


@contextlib.contextmanager
def running(place, kind, handle):
    """Run a handler in a consumer of the given kind."""

    def handle_in_block(message):
        with message:
            handle(message)

    def run():
        if kind == "ordered batches":
            consumer.run_batches(lambda messages: [handle(each) for each in messages])
        else:
            consumer.run(handle_in_block if "block" in kind else handle)

    if kind == "simple":
        consumer = SimpleConsumer(**place)
    else:
        options = {"manual_ack": "manual" in kind, "ordered": kind == "ordered batches"}
        consumer = PushConsumer(**place, consume_from="earliest", **options)
    with consumer:
        (thread := threading.Thread(target=run)).start()
        yield
    thread.join()


@pytest.mark.parametrize("kind", ["push", "block", "manual block", "ordered batches", "simple"])
def test_a_handler_that_leaves_its_record_pending_gets_the_message_again(
    cluster, engine, place, caplog, kind
):
    found = []

    def handle(message):
        if message.body == b"first":
            found.append(inbox.record(session, message))

    with Session(engine) as session, running(place, kind, handle):
        wait_until(lambda: cluster.advance(seconds=30) or len(found) >= 3)
    assert found[:3] == [True, False, False]  # the copies find the uncommitted record
    assert "its inbox record was not committed" in caplog.text


@pytest.mark.parametrize("kind", ["push", "simple"])
def test_a_handler_that_rolls_back_and_returns_is_acknowledged(engine, place, caplog, kind):
    def handle(message):
        if message.body == b"first":
            with Session(engine) as session:
                store_a_refusal(session, message)

    with running(place, kind, handle):
        wait_until(lambda: "acknowledged although its inbox record was rolled back" in caplog.text)


@pytest.mark.parametrize("kind", [PushConsumer, SimpleConsumer])
@pytest.mark.parametrize("has_blocks", [False, True])
def test_a_loop_may_commit_several_messages_later(engine, place, caplog, kind, has_blocks):
    options = {"consume_from": "earliest"} if kind is PushConsumer else {}
    with kind(**place, **options) as consumer, engine.begin() as connection:
        for message in consumer:
            with message if has_blocks else contextlib.nullcontext():
                assert inbox.record(connection, message)
            if message.body == b"second":
                break
        wait_until(lambda: "acknowledged before" in caplog.text)
    assert "is not acknowledged" not in caplog.text


@pytest.mark.parametrize("kind", [PushConsumer, SimpleConsumer])
def test_the_record_of_a_failed_block_cannot_be_committed(engine, place, kind):
    options = {"consume_from": "earliest"} if kind is PushConsumer else {}
    with kind(**place, **options) as consumer, engine.connect() as connection:
        with contextlib.suppress(KeyError), next(messages := iter(consumer)) as message:
            inbox.record(connection, message)
            raise KeyError
        with pytest.raises(InvalidParameterError, match="has failed"):
            connection.commit()
        del messages


def test_a_rollback_within_an_ordered_batch_is_reported(engine, place, caplog):
    def handle(message):
        if message.body == b"first":
            with Session(engine) as session:
                roll_back(session, message)

    with running(place, "ordered batches", handle):
        wait_until(lambda: "record was rolled back" in caplog.text)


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
