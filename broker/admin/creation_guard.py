"""The check before a user's topic is created in this broker group. Serving leader only.

A topic whose broker groups are all down has no route, and so looks new to every client. Created
here, it would lack its attributes and the offsets of its consumer groups, which would skip its
first messages. Its keys would move, and a parent of lite topics would be split.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable
from typing import Final

from broker.admin.peer_groups import PeerGroups
from broker.context import BrokerContext
from broker.replicated.feature_levels import Level
from broker.task_health import FATAL_ERRORS
from broker.topics.remote_topics import topic_route
from dledger.codes import DEAD_LETTER_PREFIX, RETRY_PREFIX, ResponseCode
from dledger.errors import DLedgerError, RequestError, TopicNotFoundError
from dledger.remoting.client import RemotingClient

TASK: Final = "check-new-topic"
_LISTING_PAUSES_S: Final = (0.05, 0.25)  # the nameservers learn of a topic after its broker

Checked = Callable[[DLedgerError | None], None]


class TopicElsewhereError(RequestError):
    """Another broker group may have the topic. Nothing took effect."""

    retryable = True
    response_code = ResponseCode.SYSTEM_BUSY


class CreationGuard:
    """Refuses to create a topic that an unavailable broker group may have."""

    def __init__(self, context: BrokerContext, client: RemotingClient, peers: PeerGroups) -> None:
        self._context = context
        self._client = client
        self._peers = peers
        self._waiting: dict[str, list[Checked]] = {}  # sends, by topic
        self._asking = asyncio.Lock()
        self._asked_s = -math.inf
        self._silent: set[str] = set()  # the broker groups that did not respond then

    async def check(self, name: str, is_lite: bool = False) -> None:
        """Raise `TopicElsewhereError` if a topic that does not exist here must not be created.

        A parent of lite topics must be unique, so it needs a new answer from every broker group.
        """
        if not self._is_doubtful(name, is_lite) or await self._has_route(name):
            return
        now_s = self._context.clock.monotonic
        arrived_s = now_s()
        async with self._asking:
            if self._asked_s <= arrived_s:
                self._silent, self._asked_s = (await self._peers.ask()).silent, now_s()
        owners = self._peers.possible_owners(name).union(self._silent if is_lite else ())
        if not owners:
            return
        for pause_s in _LISTING_PAUSES_S if owners - self._silent else ():
            await asyncio.sleep(pause_s)
            if await self._has_route(name):
                return
        raise TopicElsewhereError(
            f"topic {name} is not created, because broker group {min(owners)} may have it and is "
            "unavailable: start it, or run `dledger broker-group forget` if it is gone for good"
        )

    def check_for_send(self, name: str, then: Checked) -> None:
        """Pass the outcome of the check to `then`. A topic's sends continue in their order."""
        if name in self._waiting:
            self._waiting[name].append(then)
        elif self._is_doubtful(name):
            self._waiting[name] = [then]
            self._context.tasks.spawn(self._check_and_continue(name), TASK)
        else:
            then(None)

    async def _check_and_continue(self, name: str) -> None:
        refusal: DLedgerError | None = None
        try:
            await self.check(name)
            if self._peers.has_parent(name):
                refusal = TopicNotFoundError(f"parent topic {name} is in another broker group")
        except FATAL_ERRORS:
            raise
        except DLedgerError as error:
            refusal = error
        finally:
            waiting = self._waiting.pop(name)
        for then in waiting:
            then(refusal)

    async def _has_route(self, name: str) -> bool:
        """Return whether running broker groups list a topic, so that they can be asked about it."""
        route = await topic_route(self._client, self._context.config.nameservers, name)
        return route is not None and bool(route.queue_datas)

    def _is_doubtful(self, name: str, is_lite: bool = False) -> bool:
        store, peers = self._context.store, self._peers
        if store.topic(name) or name.startswith((RETRY_PREFIX, DEAD_LETTER_PREFIX)):
            return False
        if store.level < Level.FOURTH_RELEASE or not self._context.config.nameservers:
            return False
        return is_lite or not peers.has_listed_groups or bool(peers.possible_owners(name))
