"""The producer of work queues, which sends outputs apart from other messages.

An output is a send that a task must make before its own message is acknowledged. Brokers accept it
beyond the usual limits. Outputs have their own buffer and requests, so that they never wait behind
a refused send, and no other send passes a limit with them.
"""

from __future__ import annotations

import asyncio
from typing import Any, Final

from dledger.client.cluster.session import ClientSession
from dledger.client.producer.producer import AsyncProducer
from dledger.client.retry import backoff_s
from dledger.codes import Refusal
from dledger.errors import DLedgerError, SendFailedError
from dledger.message import Message

# These spare other messages of the topic, which a retry within the producer would hold up.
_SELECTIVE: Final = frozenset({Refusal.BOUND_QUEUE_FULL, Refusal.TIMERS_FULL})


def lacks_room(error: SendFailedError) -> bool:
    """Return whether a send has failed at once, for a reason that `send_task` waits out."""
    last = error.__cause__
    return error.definite and isinstance(last, DLedgerError) and last.refusal in _SELECTIVE


class TaskProducer(AsyncProducer):
    """A producer that owns a second one for outputs. Both use the same connections and routes."""

    def __init__(self, group: str, **options: Any) -> None:
        """Take the arguments of `AsyncProducer`."""
        super().__init__(group, **options)
        self._sender.left_to_caller = _SELECTIVE
        self.outputs: AsyncProducer = _OutputProducer(self)
        self._task_sends: set[asyncio.Future[None]] = set()  # each resolves when its call ends

    def select(self, *, is_output: bool) -> AsyncProducer:
        """Return the producer for a send."""
        return self.outputs if is_output else self

    async def send_task(self, message: Message, *, is_output: bool, **options: Any) -> None:
        """Send a message with the options of `send`. Others pass it while it `lacks_room`."""
        ended = asyncio.get_running_loop().create_future()
        self._task_sends.add(ended)
        try:
            await self._send_when_room(message, is_output=is_output, **options)
        finally:
            self._task_sends.remove(ended)
            ended.set_result(None)

    async def wait_task_sends(self) -> None:
        """Wait for the current calls of `send_task`. `close` fails those that wait for room."""
        if self._task_sends:
            await asyncio.wait(self._task_sends)

    async def _send_when_room(self, message: Message, *, is_output: bool, **options: Any) -> None:
        deadline_s, failures = self._now() + self.config.send_timeout_s, 0
        while True:
            try:
                await self.select(is_output=is_output).send(message, **options)
                return
            except SendFailedError as error:
                pause_s = backoff_s(failures := failures + 1)
                if not lacks_room(error) or self._now() + pause_s >= deadline_s:
                    raise
            await asyncio.sleep(pause_s)

    async def start(self) -> None:
        """Start both producers."""
        await super().start()
        await self.outputs.start()

    async def _close(self) -> None:
        await self.outputs.close()
        await super()._close()


class _OutputProducer(AsyncProducer):
    def __init__(self, owner: TaskProducer) -> None:
        self._owner = owner
        super().__init__(owner.group, config=owner.config)
        self._sender.sends_outputs = True
        self._sender.left_to_caller = _SELECTIVE

    def _create_session(self, *_: Any) -> ClientSession:
        return self._owner.session

    async def _close_session(self) -> None:
        """Leave the session to the owner."""
