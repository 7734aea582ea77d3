"""What a new topic takes over from its copies in other broker groups, or from a deleted one."""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable, Collection, Set
from typing import NamedTuple, Protocol

from broker.context import BrokerContext
from dledger.codes import Permission
from dledger.errors import TopicNotFoundError
from dledger.model import TopicConfig
from dledger.remoting.commands import Command
from dledger.topic_facts import Deletion

logger = logging.getLogger(__name__)


# `DeletionHandoff.record`
type RecordDeletion = Callable[[Command, Deletion], Awaitable[dict[str, str]]]


class Creation(NamedTuple):
    """How a topic is to be created: as a parent of lite topics, or despite an outage."""

    is_lite: bool = False
    is_forced: bool = False


class Elsewhere(Protocol):
    """A topic in the other broker groups. See `broker.catalog.other_holders.OtherHolders`."""

    held: Collection[str]

    async def confirm(self, topics: Collection[str]) -> set[str]:
        """Ask all members, and adopt their facts. Return the topics that lose nothing now."""
        ...

    async def groups_elsewhere(self, topic: str) -> set[str]:
        """Return a topic's consumer groups in its other holders."""
        ...

    def is_bound_elsewhere(self, topic: str) -> bool | None:
        """Return whether a queue is bound to a topic elsewhere; None if that is unknown."""
        ...

    def may_exist_elsewhere(self, topic: str) -> bool:
        """Return whether another member may have a topic."""
        ...


class Clearance(NamedTuple):
    """The result of the check before a topic is created.

    Attributes:
        groups: Its consumer groups in other broker groups, which get initial offsets.
        silent: The broker groups that may have it and did not respond.
        settings: What a send or a declaration creates it with, if it was deleted here or there.
    """

    groups: Set[str] = frozenset()
    silent: Set[str] = frozenset()
    settings: TopicConfig | None = None

    def restored(self, context: BrokerContext, command: Command, cause: str) -> TopicConfig | None:
        """Return the settings of a deleted topic that is still missing, and report its return.

        Raises:
            TopicNotFoundError: Only an operator can restore it. It was read-only, a parent of lite
                topics, which must be unique, or an order topic, whose keys would move.
        """
        if (former := self.settings) is None or context.store.topic(name := former.name):
            return None
        if former.is_lite or former.order or not former.permission & Permission.WRITE:
            remedy = "create it and pin its queues" if former.order else "create it"
            raise TopicNotFoundError(f"topic {name} was deleted: stop its producers, or {remedy}")
        context.audit(command, f"{cause} creates deleted topic {name} again, with its settings")
        logger.warning("%s creates a deleted topic again, with its settings: topic=%s", cause, name)
        return former
