"""Pops while they are under way: what was asked for, and what a look at the queues has found."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from broker.context import BrokerContext
from broker.pop.selection import Choice, Wish
from broker.replicated.pop_table import RunKey
from broker.runtime.consumer_activity import QueueOf
from dledger.model import TopicConfig
from dledger.remoting.commands import Command
from dledger.remoting.server import Connection

ANY_QUEUE: Final = -1
# A part that only skips messages is worth an entry of its own from so many on.
SKIPPED_WORTH: Final = 512


class PopRequest:
    """One checked request: a pop, or (`is_question`) whether a pop would find something."""

    __slots__ = (
        "command",
        "connection",
        "count_max",
        "deadline_ms",
        "from_newest",
        "invisible_ms",
        "is_question",
        "queue_id",
        "signature",
        "since_ms",
        "topic",
        "wish",
    )

    def __init__(self, connection: Connection, command: Command, topic: TopicConfig) -> None:
        self.connection = connection
        self.command = command
        self.topic = topic
        self.queue_id = ANY_QUEUE
        self.wish = Wish("")
        self.count_max = 1
        self.invisible_ms = 0
        self.deadline_ms = 0
        self.from_newest = False
        self.since_ms: int | None = None  # when the group came that begins with the newest
        self.is_question = False
        # Requests with the same signature find the same.
        self.signature: tuple[object, ...] = ()


class Look:
    """What a request has found in the queues it may see."""

    def __init__(self) -> None:
        self.found: list[tuple[int, Choice]] = []  # queue id, choice with a part
        self.count = 0
        self.rest = 0
        self.visible_ms: int | None = None
        self.busy = False
        self.is_unfinished = False  # nothing was found, but not everything was looked at


def is_worth(choice: Choice) -> bool:
    """Whether a choice without messages is worth an entry of its own.

    The next look begins where the last entry says: without one, whoever has not seen everything
    would never get further.
    """
    part = choice.part
    return part is not None and (
        part.seen_cursor < 0
        or bool(part.dropped)
        or choice.is_unfinished
        or choice.skipped >= SKIPPED_WORTH
    )


def note_taker(
    context: BrokerContext, request: PopRequest, found: Iterable[tuple[int, Choice]], pop_ms: int
) -> None:
    """Notes who was given messages, for people who look for them."""
    group, connection = request.wish.group, request.connection
    taker = context.clients.client_id_of(group, connection.id)
    taker = taker or f"{connection.peer_host}:{connection.peer_port}"
    for queue_id, choice in found:
        if choice.part is not None:
            queue = QueueOf(group, request.topic.name, queue_id)
            context.activity.popped(queue, RunKey(choice.part.start, pop_ms), taker)
