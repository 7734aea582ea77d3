"""Fetching of the retries that 5.x consumers cannot reach in other broker groups.

A 5.x consumer does not subscribe to its retry topic: it gets retries from the broker groups that
have its topics. A retirement, a replay or a topic's deletion can leave a retry in another broker
group. A replica that serves such consumers therefore asks the others to move those retries here.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import Final

from broker.context import BrokerContext
from broker.other_groups import OlderVersionError, OtherGroups, TargetUnavailableError
from dledger.codes import GROUP_TOPIC_PREFIXES, Permission, RequestCode
from dledger.errors import DLedgerError
from dledger.remoting.bodies.migration import MoveRetries, decode_body

TASK: Final = "fetch-retries"
INTERVAL_S: Final = 5.0


class RemoteRetries:
    """Requester of retries for the consumer groups that have recently received here."""

    def __init__(self, context: BrokerContext, others: OtherGroups) -> None:
        self._context = context
        self._others = others
        self._topics: dict[str, set[str]] = {}  # by consumer group, since the last round
        self._is_running = False

    def received(self, group: str, topics: set[str]) -> None:
        """Record that a member with these subscriptions has been allowed to receive."""
        self._topics.setdefault(group, set()).update(topics)
        if not self._is_running:
            self._is_running = True
            self._context.tasks.spawn(self._run(), TASK)

    async def _run(self) -> None:
        while self._topics:
            topics, self._topics = self._topics, {}
            with self._context.tasks.health.attempt(TASK), suppress(TargetUnavailableError):
                for name in await self._others.names():
                    await self._fetch(name, topics)
            await asyncio.sleep(INTERVAL_S)
        self._context.tasks.health.record_success(TASK)
        self._is_running = False

    async def _fetch(self, name: str, topics: dict[str, set[str]]) -> None:
        try:
            while (request := self._request(topics)).topics:
                body = await self._others.call(name, RequestCode.MOVE_RETRIES, request)
                if not decode_body(body, int):
                    return
        except (TargetUnavailableError, OlderVersionError):
            return  # the retries stay there until a later round
        except DLedgerError as error:
            self._context.tasks.health.record_failure(TASK, error)

    def _request(self, topics: dict[str, set[str]]) -> MoveRetries:
        wanted = {
            group: sorted(names)
            for group, names in topics.items()
            if any(map(self._is_open, names))
        }
        return MoveRetries(target=self._context.config.broker_name, topics=wanted)

    def _is_open(self, name: str) -> bool:
        """Return whether a topic accepts sends here. No retry may move in after a retirement.

        A retirement leaves dead-letter topics open. Their readers need no move, because all broker
        groups create a dead-letter topic that has a reader.
        """
        context, topic = self._context, self._context.store.topic(name)
        is_internal = context.is_system_topic(name) and name not in context.config.named_topics
        if topic is None or is_internal or name.startswith(GROUP_TOPIC_PREFIXES):
            return False
        return bool(topic.permission & Permission.WRITE)
