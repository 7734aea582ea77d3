"""Tests for the request dispatcher: forwarding, error responses and fatal errors."""

import asyncio
import inspect

import pytest

from broker.dispatcher import Dispatcher, HandledBy, Route
from broker.scheduling.scheduler import Scheduler
from broker.tasks import Tasks
from dledger.errors import (
    Corruption,
    CorruptRecordError,
    InvariantError,
    NotLeaderError,
    TopicNotFoundError,
)
from dledger.remoting.commands import Command
from dledger.teams import TeamDirectory
from tests.support.clocks import ManualClock


class RecordingConnection:
    id = 1
    is_closing = False

    def __init__(self):
        self.responses = []

    def reply(self, command, code=0, ext=None, remark=None, body=b""):
        command.has_response = True
        self.responses.append((code, remark))

    def reply_error(self, command, error):
        command.has_response = True
        self.responses.append(error)


class RecordingForwarder:
    def __init__(self):
        self.forwarded = []

    def forward(self, _connection, command):
        self.forwarded.append(command.code)


class Setup:
    def __init__(self, handle, handled_by=HandledBy.HERE, serving=True):
        self.fatal = []
        self.tasks = Tasks(self.fatal.append)
        self.forwarder = RecordingForwarder()
        self.connection = RecordingConnection()
        self.dispatcher = Dispatcher(
            is_serving=lambda: serving,
            tasks=self.tasks,
            scheduler=Scheduler(ManualClock(), TeamDirectory()),
            on_fatal=self.fatal.append,
        )
        if inspect.iscoroutinefunction(handle):
            handle = self.dispatcher.background(handle)
        self.dispatcher.connect({5: Route(handled_by, handle, ())}, self.forwarder)
        self.command = Command(5, 1)

    async def run(self):
        self.dispatcher.handle(self.connection, self.command)
        while len(self.tasks):
            await asyncio.sleep(0)
        return self.connection.responses


def raising(error):
    def handle(_connection, _command):
        raise error

    return handle


def raising_later(error):
    async def handle(_connection, _command):
        raise error

    return handle


@pytest.mark.parametrize("make", [raising, raising_later])
def test_a_rejection_becomes_an_error_response(make):
    error = TopicNotFoundError("t")
    setup = Setup(make(error))
    assert asyncio.run(setup.run()) == [error]
    assert setup.fatal == []


@pytest.mark.parametrize("make", [raising, raising_later])
def test_a_request_is_forwarded_after_not_leader_error(make):
    setup = Setup(make(NotLeaderError()), handled_by=HandledBy.LEADER)
    assert asyncio.run(setup.run()) == []
    assert setup.forwarder.forwarded == [5]


def test_a_follower_forwards_only_leader_requests():
    handled = []
    for handled_by, forwarded in ((HandledBy.LEADER, [5]), (HandledBy.HERE, [])):
        setup = Setup(lambda *_: handled.append(1), handled_by=handled_by, serving=False)
        asyncio.run(setup.run())
        assert setup.forwarder.forwarded == forwarded
    assert handled == [1]


def test_a_follower_forwards_a_request_for_an_unknown_topic():
    for serving, forwarded in ((False, [5]), (True, [])):
        setup = Setup(raising(TopicNotFoundError("t")), HandledBy.HERE_THEN_LEADER, serving)
        asyncio.run(setup.run())
        assert setup.forwarder.forwarded == forwarded


@pytest.mark.parametrize("make", [raising, raising_later])
@pytest.mark.parametrize(
    "error",
    [InvariantError("broken"), CorruptRecordError("file", 7, Corruption.BAD_CHECKSUM)],
)
def test_a_fatal_error_gets_a_response_and_is_reported(make, error):
    setup = Setup(make(error))
    assert asyncio.run(setup.run()) == [error]
    assert setup.fatal == [error]


@pytest.mark.parametrize("make", [raising, raising_later])
def test_an_unexpected_exception_fails_only_its_request(make, caplog):
    error = KeyError("bug")
    setup = Setup(make(error))
    assert asyncio.run(setup.run()) == [error]
    assert setup.fatal == []
    assert len([r for r in caplog.records if r.levelname == "ERROR"]) == 1


def test_an_unknown_request_code_is_named_in_the_response():
    setup = Setup(raising(KeyError()))
    setup.command = Command(77, 1)
    assert asyncio.run(setup.run()) == [(3, " request type 77 not supported")]


def test_a_failed_background_task_is_fatal(caplog):
    async def run():
        setup = Setup(raising(KeyError()))

        async def loop():
            raise ValueError("bug")

        setup.tasks.spawn(loop(), "loop")
        while len(setup.tasks):
            await asyncio.sleep(0)
        return setup.fatal

    (error,) = asyncio.run(run())
    assert isinstance(error, ValueError)
    assert "name=loop" in caplog.text


async def test_shutdown_fails_requests_in_flight_with_an_unknown_outcome():
    async def forever(_connection, _command):
        await asyncio.Event().wait()

    setup = Setup(forever)
    setup.dispatcher.handle(setup.connection, setup.command)
    await asyncio.sleep(0)
    await setup.tasks.close()
    (error,) = setup.connection.responses
    assert not error.definite
    assert setup.fatal == []
