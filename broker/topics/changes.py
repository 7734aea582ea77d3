"""Changes topics so that nothing stored in them gets out of reach. Serving leader only.

**Queues that come**: groups that know the topic begin at their beginning; see `beginnings`.

**Queues that go away** are written no more by producers that look at the route, which all do
within half a minute, and read until every group of the topic has consumed them, or retention has
emptied them: until then `read_queue_count` stays, and `read_queue_goal` says where it is to come
to. What gets into a queue that has gone brings the queue back for as long as it takes.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Collection
from typing import Final, NamedTuple

import msgspec

from broker.context import BrokerContext
from broker.replicated import commands
from broker.replicated.topic_generations import lives_of
from broker.runtime.bulk_changes import PartlyDoneError
from broker.topics.initial_offsets import encode_beginnings, groups_with_offsets, new_queues
from broker.topics.remote_topics import consumers_elsewhere
from dledger.errors import DLedgerError
from dledger.model import TopicConfig
from dledger.remoting.client import RemotingClient

logger = logging.getLogger(__name__)

CHECK_S: Final = 10.0
# Producers may know an old route for 30 s, and then have a message under way.
QUIET_S: Final = 60.0
QUEUES_PER_TURN: Final = 10_000


class _Consumed(NamedTuple):
    """Up to which offset a queue is consumed, but for groups that consume other topics now."""

    offset: int
    absent: frozenset[str]


class TopicChanges:
    """Puts topics, and looks after those that lose queues."""

    def __init__(self, context: BrokerContext, client: RemotingClient) -> None:
        self._context = context
        self._client = client
        # By topic id, how much its queues that go away hold, and since when it is no more.
        self._quiet: dict[int, tuple[int, float]] = {}
        # By topic id and queue id, of the queues that are gone and consumed.
        self._consumed: dict[tuple[int, int], _Consumed] = {}

    async def put(self, config: TopicConfig) -> None:
        """Creates a topic, or changes it to these settings; queues go away once consumed.

        Raises:
            DLedgerError: As `RaftNode.submit`. It can be repeated.

        Durability: committed on a majority and applied here.
        """
        existing = self._context.store.topic(config.name)
        if existing is not None:
            config = _with_goal(config, existing)
        await self._submit(config)
        try:
            await self._finish(config.name)
        except DLedgerError as error:
            # What was asked for is done; the queues are looked at again and again.
            logger.info("queues are removed later: topic=%s reason=%s", config.name, error)

    async def run(self) -> None:
        """Looks after topics now and then, for ever."""
        while True:
            await asyncio.sleep(CHECK_S)
            if self._context.raft.is_serving:
                try:
                    await self.look()
                except DLedgerError as error:
                    logger.info("removing queues failed, trying again later: reason=%s", error)

    async def look(self) -> None:
        """Lets queues go that are consumed, and brings those back that are not."""
        store = self._context.store
        self._quiet = {of: at for of, at in self._quiet.items() if store.topic_by_id(of)}
        self._consumed = {q: at for q, at in self._consumed.items() if store.topic_by_id(q[0])}
        for config in list(store.topics.values()):
            if config.read_queue_goal:
                await self._finish(config.name)
        strayed: dict[str, int] = {}
        for number, (topic_id, queue_id) in enumerate(list(store.queues), 1):
            topic = store.topic_by_id(topic_id)
            if topic is not None and self._is_stray(topic, queue_id):
                strayed[topic.name] = max(queue_id + 1, strayed.get(topic.name, 0))
            if number % QUEUES_PER_TURN == 0:
                await asyncio.sleep(0)
        for name, count in strayed.items():
            await self._bring_back(name, count)

    async def _bring_back(self, name: str, count: int) -> None:
        topic = self._context.store.topic(name)
        if topic is None or topic.read_queue_count >= count:
            return
        logger.info("removed queues still hold messages: topic=%s queues=%d", name, count)
        goal = topic.read_queue_count
        await self._submit(
            msgspec.structs.replace(topic, read_queue_count=count, read_queue_goal=goal)
        )

    async def _submit(self, config: TopicConfig) -> None:
        """Puts a topic, and lets the groups that know it begin in its new queues."""
        store = self._context.store
        wanted = [commands.encode_put_topic(config)]
        queues = new_queues(store, config)
        if queues:
            groups = self._consumers(config.name).union(lives_of(store.rows, config.name).groups)
            if len(queues) == config.read_queue_count:
                own = self._context.config
                groups |= await consumers_elsewhere(
                    self._client, own.nameservers, config.name, here=own.broker_name
                )
            wanted += encode_beginnings(store, config.name, queues, groups)
        # Proposed in one turn of the loop, so that nothing comes between.
        submitted = map(self._context.raft.submit, wanted)
        put, *begun = await asyncio.gather(*submitted, return_exceptions=True)
        if isinstance(put, BaseException):
            raise put
        for failure in begun:
            if isinstance(failure, BaseException):
                raise PartlyDoneError(f"the topic was created, its groups were not: {failure}")

    async def _finish(self, name: str) -> None:
        """Lets the queues go that a topic is to lose, if all of them are consumed."""
        topic = self._context.store.topic(name)
        if topic is None or not topic.read_queue_goal:
            return
        groups = self._consumers(name)
        going = range(topic.read_queue_goal, topic.read_queue_count)
        if self._is_quiet(topic, going) and all(
            self._is_consumed(topic, queue_id, groups) for queue_id in going
        ):
            self._quiet.pop(topic.topic_id, None)
            await self._submit(
                msgspec.structs.replace(
                    topic, read_queue_count=topic.read_queue_goal, read_queue_goal=0
                )
            )
            logger.info("queues removed: topic=%s queues=%d", name, topic.read_queue_goal)

    def _is_quiet(self, topic: TopicConfig, queue_ids: range) -> bool:
        """Tells whether producers have ceased to send to queues, or never did."""
        bounds = self._context.store.queue_bounds
        held = sum(bounds(topic.topic_id, queue_id)[1] for queue_id in queue_ids)
        now_s = self._context.clock.monotonic()
        before, since_s = self._quiet.get(topic.topic_id, (None, now_s))
        if before != held:
            self._quiet[topic.topic_id] = held, now_s
            since_s = now_s
        return held == 0 or now_s - since_s >= QUIET_S

    def _is_stray(self, topic: TopicConfig, queue_id: int) -> bool:
        """Tells whether a queue that nobody reads holds what somebody has not consumed."""
        if queue_id < max(topic.read_queue_count, topic.write_queue_count):
            return False
        queue = (topic.topic_id, queue_id)
        low, high = self._context.store.queue_bounds(*queue)
        if low == high or self._stays_consumed(topic.name, queue, high):
            return False
        groups = self._consumers(topic.name)
        if not self._is_consumed(topic, queue_id, groups):
            return True
        known = groups_with_offsets(self._context.store, topic.name)
        absent = {g for g in known - groups if not self._is_consumed(topic, queue_id, [g])}
        self._consumed[queue] = _Consumed(high, frozenset(absent))
        return False

    def _stays_consumed(self, topic: str, queue: tuple[int, int], high: int) -> bool:
        """Tells whether a queue has nothing new, and nobody is back who has not consumed it."""
        known = self._consumed.get(queue)
        has_left = self._context.clients.has_left
        return (
            known is not None
            and known.offset == high
            and all(has_left(group, topic) for group in known.absent)
        )

    def _is_consumed(self, topic: TopicConfig, queue_id: int, groups: Collection[str]) -> bool:
        """Tells whether every group, and at least one, is at the end of a queue."""
        store = self._context.store
        low, high = store.queue_bounds(topic.topic_id, queue_id)
        positions = (store.consumer_offset(group, topic.name, queue_id) for group in groups)
        return low == high or (bool(groups) and all((at or 0) >= high for at in positions))

    def _consumers(self, topic: str) -> set[str]:
        clients = self._context.clients
        stored = groups_with_offsets(self._context.store, topic)
        return {group for group in stored if not clients.has_left(group, topic)}.union(
            clients.groups_of_topic(topic, sharing_only=True)
        )


def _with_goal(wanted: TopicConfig, existing: TopicConfig) -> TopicConfig:
    """Returns the settings of a topic that keeps its queues for now, and goes on losing them."""
    readable, goal = existing.read_queue_count, 0
    if wanted.read_queue_count < readable:
        goal = wanted.read_queue_count
    elif (wanted.read_queue_count, wanted.write_queue_count) == (
        readable,
        existing.write_queue_count,
    ):
        goal = existing.read_queue_goal
    else:
        readable = wanted.read_queue_count
    return msgspec.structs.replace(wanted, read_queue_count=readable, read_queue_goal=goal)
