"""What programs have done around their messages: serializers, measurements, traces.

A hook is a function that gets what is about to happen. What it does then is done before. With a
`yield` in it, that is where it happens, and what follows is done afterwards:

    def measured(work: Incoming) -> Iterator[None]:
        began = time.perf_counter()
        try:
            yield
        finally:
            SECONDS.observe(time.perf_counter() - began)

It may as well return a context manager.

Several are entered in their order. One that takes a handler's exception for its own has the message
count as processed. Without hooks all this costs nothing.

If a hook raises for several received messages, it runs again on each of them alone, with the
original body. Only the messages for which it raises again have failed.

Instrumentation adds hooks to `EVERYWHERE`: then all clients that are made later have them.
"""

from __future__ import annotations

import asyncio
import contextvars
import logging
from collections.abc import Callable, Generator, Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from dataclasses import dataclass
from itertools import repeat
from typing import Any, Final

from dledger.client.results import SendResult
from dledger.errors import LocalProtocolError, MessageRejectedError
from dledger.message import Message, ReceivedMessage

logger = logging.getLogger(__name__)


@dataclass(slots=True, kw_only=True)
class Outgoing:
    """Messages that are about to be sent together: one, or those of a batch.

    Attributes:
        messages: As the program gave them. A hook puts others in their place, and does not change
            these, which the program may send again.
        group: The producer group.
        client_id: The client's identity towards brokers.
        is_half: Nobody sees the message before its transaction is committed.
        results: One for each message once they are stored; none before that or after an error.
    """

    messages: list[Message]
    group: str
    client_id: str
    is_half: bool = False
    results: Sequence[SendResult] = ()


@dataclass(slots=True, kw_only=True)
class Incoming:
    """Messages that are about to be processed: one, or those of a batch.

    Attributes:
        messages: A hook may change their bodies; if one comes again, it has its own once more.
        group: The consumer group.
        client_id: The client's identity towards brokers.
        has_handler: A handler runs within the hook. Otherwise the hook ends before the program
            gets the messages: from a loop, `poll` or `receive`.
    """

    messages: Sequence[ReceivedMessage]
    group: str
    client_id: str
    has_handler: bool


Around = AbstractContextManager[object] | Iterator[None] | None
SendHook = Callable[[Outgoing], Around]
HandleHook = Callable[[Incoming], Around]


@dataclass(slots=True)
class Everywhere:
    """Hooks that each client gets when it is made, before its own."""

    send: tuple[SendHook, ...] = ()
    handle: tuple[HandleHook, ...] = ()


EVERYWHERE: Final = Everywhere()


class Sends:
    """The hooks of one producer: what is sent runs in them from the call to the result.

    Each send has a context of its own, a copy of the caller's: what its hooks set there is there
    again when the result comes, and does not stay with the caller.
    """

    def __init__(self, hooks: Sequence[SendHook], group: str) -> None:
        self._hooks = (*EVERYWHERE.send, *hooks)
        self._group = group

    def __bool__(self) -> bool:
        """Whether there are any."""
        return bool(self._hooks)

    def begin(
        self,
        messages: Sequence[Message],
        client_id: str,
        future: asyncio.Future[Any],
        *,
        is_half: bool = False,
    ) -> list[Message]:
        """Enters the hooks, which are left when the future is done, before anybody looks at it.

        Returns:
            What is to be sent.

        Raises:
            Exception: What a hook raises; nothing is to be sent then.
        """
        work = Outgoing(
            messages=list(messages), group=self._group, client_id=client_id, is_half=is_half
        )
        context = contextvars.copy_context()
        stack = context.run(self._enter, work)

        def end(done: asyncio.Future[Any]) -> None:
            context.run(self._leave, stack, work, done)

        future.add_done_callback(end)
        return work.messages

    def _enter(self, work: Outgoing) -> ExitStack:
        with ExitStack() as stack:
            for hook in self._hooks:
                stack.enter_context(_manager(hook(work)))
            return stack.pop_all()
        raise MessageRejectedError("a hook refused the message")

    def _leave(self, stack: ExitStack, work: Outgoing, done: asyncio.Future[Any]) -> None:
        """Leaves the hooks, which cannot change the outcome any more."""
        error = asyncio.CancelledError() if done.cancelled() else done.exception()
        try:
            with stack:
                if error is not None:
                    raise error
                found = done.result()
                work.results = found if isinstance(found, list) else [found]
        except BaseException as raised:
            if raised is not error:
                logger.exception("hook failed after a send group=%s", self._group)


@contextmanager
def around(hooks: Sequence[HandleHook], work: Incoming) -> Iterator[None]:
    """Runs its block within hooks."""
    with ExitStack() as stack:
        for hook in hooks:
            stack.enter_context(_manager(hook(work)))
        yield


def run_receive_hooks(
    hooks: Sequence[HandleHook], messages: Sequence[ReceivedMessage], group: str, client_id: str
) -> Iterator[tuple[ReceivedMessage, Exception | None]]:
    """Runs hooks on messages that `receive` or `pull` is about to return.

    The hooks first run once on all messages. If that fails, the bodies are restored and the hooks
    run on each message alone, as far as the caller iterates.

    Yields:
        Each message in order, with the exception that its hooks raised, or None.
    """

    def run(batch: Sequence[ReceivedMessage]) -> Exception | None:
        work = Incoming(messages=batch, group=group, client_id=client_id, has_handler=False)
        try:
            with around(hooks, work):
                return None
        except Exception as error:
            return error

    bodies = [message.body for message in messages]
    error = run(messages)
    if error is None or len(messages) == 1:
        yield from zip(messages, repeat(error))
        return
    for message, body in zip(messages, bodies, strict=True):
        message.body = body
        yield message, run([message])


def _manager(found: Around) -> AbstractContextManager[object]:
    """Returns what a hook returned as a context manager."""
    if found is None:
        return nullcontext()
    if isinstance(found, Generator):
        return contextmanager(lambda: found)()
    if isinstance(found, AbstractContextManager):
        return found
    raise LocalProtocolError(f"a hook returned {found!r}, which is no context manager")
