"""The `with` blocks that choose where tasks go, and the code that they apply to. No I/O.

A block applies to the context that opened it, and to copies of that context. A thread pool may run
the start of a block, its body and its end in three unrelated contexts, as FastAPI does for a plain
`def` dependency. The body's tasks would then leave at once. They are refused if the block's context
is gone, or if the sender has used the block's transaction. Such a block always fails.
"""

from __future__ import annotations

import logging
import weakref
from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass
from typing import Final, Protocol

from dledger.errors import InvalidParameterError
from dledger.message import Message
from dledger.runtime import forks

logger = logging.getLogger(__name__)

_REMEDY: Final = (
    "open app.outbox() in the function that sends the task, not in a dependency or another "
    "thread; to send at once, use app.without_outbox()"
)


class Writer(Protocol):
    """A function that adds a message to the outbox, in the application's transaction."""

    def __call__(self, message: Message, *, deliver_at: float | None) -> None:
        """Add the message."""


@dataclass(eq=False)
class Block:
    """A `with` block that chooses the writer, or `None` to send at once."""

    writer: Writer | None
    has_ended: bool = False


@dataclass(eq=False)
class _Entry:
    """A block in a context. Only contexts refer to it, so it ends with the last of them."""

    block: Block
    outer: _Entry | None


class Blocks:
    """The blocks of one application. Thread-safe."""

    def __init__(self) -> None:
        self._entry: ContextVar[_Entry | None] = ContextVar("dledger_outbox", default=None)
        self._used: ContextVar[Block | None] = ContextVar("dledger_outbox_used", default=None)
        self._open: dict[Block, weakref.ref[_Entry]] = {}  # those with a writer
        self._has_warned = False
        forks.register_fork_handler(self)

    def forked(self) -> None:
        """Forget the blocks of the parent, whose other threads do not exist in a child."""
        self._open = {}

    @property
    def current(self) -> Block | None:
        """The innermost block of this context. A copy of a context may outlast it."""
        entry = self._entry.get()
        return entry.block if entry else None

    @contextmanager
    def open(self, writer: Writer | None) -> Iterator[Block]:
        """Return a new block, which raises `InvalidParameterError` if it ends elsewhere."""
        block = Block(writer)
        entry = self._enter(block)
        if writer is not None:
            self._open[block] = entry
        try:
            yield block
            if self.current is not block:
                raise _split_error()
        finally:
            block.has_ended = True
            self._open.pop(block, None)
            if (own := self._entry.get()) is not None and own.block is block:
                self._entry.set(own.outer)

    def note_use(self, block: Block) -> None:
        """Note that this context uses the transaction of a block.

        Raises:
            InvalidParameterError: The block will fail. At its end, a response may have been sent.
        """
        if self.current is None:
            if (entry := self._open.get(block)) is not None and entry() is None:
                raise _split_error()
            self._used.set(block)

    def check_outside(self) -> None:
        """Check a task from a context without a block, which is about to be sent at once.

        Raises:
            InvalidParameterError: It may come from the body of an open block.
        """
        blocks = self._open.copy()
        if not blocks:
            return
        is_orphaned = any(entry() is None and not each.has_ended for each, entry in blocks.items())
        if is_orphaned or self._used.get() in blocks:
            raise _split_error()
        if not self._has_warned:
            self._has_warned = True
            logger.warning(
                "a task is sent at once while another thread or coroutine has an outbox block; if "
                "it belongs to that transaction, %s",
                _REMEDY,
            )

    def _enter(self, block: Block) -> weakref.ref[_Entry]:
        self._entry.set(entry := _Entry(block, self._entry.get()))
        return weakref.ref(entry)


def _split_error() -> InvalidParameterError:
    return InvalidParameterError(
        f"an outbox block is open but does not apply to this code: {_REMEDY}"
    )
