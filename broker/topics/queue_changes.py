"""Topic changes that never make stored messages unreachable. Serving leader only.

**Added queues.** Consumer groups that already use the topic start at the first offset of each new
queue. See `initial_offsets`.

**Removed queues.** Producers stop writing to them when they refresh the route, within 30 s. The
queues stay readable until every consumer group has consumed them or retention has emptied them.
Until then `read_queue_count` is unchanged and `read_queue_goal` holds the target count. If a
message arrives in a removed queue, the queue is restored until it is drained again.
"""

from __future__ import annotations

import asyncio
import logging
import math
from collections.abc import Awaitable, Collection
from typing import Final

import msgspec

from broker.context import BrokerContext
from broker.messages.retention_policy import policy_of
from broker.replicated import commands
from broker.replicated.topic_generations import generation_of
from broker.replicated.topic_groups import has_group_table
from broker.scheduling.bulk_changes import PartlyDoneError
from broker.task_health import FATAL_ERRORS
from broker.topics.automatic_attributes import check_unchanged
from broker.topics.clearance import Elsewhere
from broker.topics.consumption import awaited_groups, implicit_groups
from broker.topics.initial_offsets import encode_initial_offsets, new_queues
from broker.topics.remote_topics import topic_route
from dledger.codes import DEAD_LETTER_PREFIX
from dledger.errors import DLedgerError, InvalidParameterError
from dledger.model import TopicConfig
from dledger.remoting.client import RemotingClient

logger = logging.getLogger(__name__)

TASK: Final = "remove-queues"
CHECK_S: Final = 10.0
# A producer may use a stale route for 30 s and then still have a send in flight.
QUIET_S: Final = 60.0
QUEUES_PER_ITERATION: Final = 10_000
SPREAD_S: Final = 30.0  # an administrator's change reaches all broker groups within this time
# A topic's changes are serialized. Services that start together must not each wait for a slow
# lookup of its consumer groups in other broker groups.
LOOKUP_REUSE_S: Final = 2.0


class TopicChanges:
    """Writer of topic configurations, which also drains removed queues."""

    def __init__(
        self,
        context: BrokerContext,
        client: RemotingClient,
        elsewhere: Elsewhere,
    ) -> None:
        self._elsewhere = elsewhere
        self._context = context
        self._client = client
        # By topic ID: the sum of the draining queues' end offsets, and when it last changed.
        self._quiet: dict[int, tuple[int, float]] = {}
        # The end offsets of the removed queues that were found consumed, by (topic ID, queue ID).
        self._consumed: dict[tuple[int, int], int] = {}
        self._reset_s: dict[str, float] = {}  # when a topic recently lost an attribute
        self._informed_s: dict[str, float] = {}  # by topic: until when its last lookup suffices

    async def put(self, config: TopicConfig, remote_groups: Collection[str] = ()) -> None:
        """Create or update a topic. Surplus queues are removed once they are consumed.

        `remote_groups` are consumer groups that it is known to have in other broker groups.

        Raises:
            TopicChangingError: Another change came first, so `config` may be outdated.
            DLedgerError: As for `RaftNode.submit`. The call can be retried.

        Durability: committed on a majority and applied here on return.
        """
        existing = self._context.store.topic(config.name)
        if existing is not None:
            config = _with_goal(config, existing)
            if existing.attributes.keys() - config.attributes.keys():
                self._reset_s[config.name] = self._context.clock.monotonic()
        elif config.is_lite:
            await self._check_alone(config.name)
        await self._submit(config, remote_groups, copy_of=existing)
        try:
            await self._finish(config.name)
        except DLedgerError as error:
            # The update has succeeded, and the periodic check will retry the removal.
            logger.info(
                (
                    "cannot finish reducing a topic's queue count yet, will retry: topic=%s "
                    "reason=%s"
                ),
                config.name,
                error,
            )

    def is_being_reset(self, name: str) -> bool:
        """Return whether a topic has just lost an attribute, which other broker groups may have."""
        return self._context.clock.monotonic() < self._reset_s.get(name, -math.inf) + SPREAD_S

    async def is_pinned(self, name: str) -> bool:
        """Return whether a topic's queues are pinned. Without a route, use the last report."""
        route = await topic_route(self._client, self._context.config.nameservers, name)
        return bool(route.order_topic_conf) if route else name in self._context.topic_orders

    async def _check_alone(self, name: str) -> None:
        """Refuse a second broker group for a parent topic: clients would send to both."""
        own = self._context.config
        route = await topic_route(self._client, own.nameservers, name)
        others = {data.broker_name for data in route.queue_datas} if route else set()
        if others := others - {own.broker_name}:
            raise split_parent_error(name, min(others))

    async def run(self) -> None:
        """Check the removed and draining queues periodically, until cancelled."""
        while True:
            await asyncio.sleep(CHECK_S)
            with self._context.tasks.health.attempt(TASK):
                if self._context.raft.is_serving:
                    await self.check_queues()

    async def check_queues(self) -> None:
        """Remove drained queues and restore removed queues that have unconsumed messages."""
        store = self._context.store
        self._quiet = {of: at for of, at in self._quiet.items() if store.topic_by_id(of)}
        self._consumed = {q: at for q, at in self._consumed.items() if store.topic_by_id(q[0])}
        self._reset_s = {of: at for of, at in self._reset_s.items() if self.is_being_reset(of)}
        now_s = self._context.clock.monotonic()
        self._informed_s = {of: at for of, at in self._informed_s.items() if now_s < at}
        for config in list(store.topics.values()):
            if config.read_queue_goal:
                await self._reporting(self._finish(config.name))
                await asyncio.sleep(0)
        strayed: dict[str, int] = {}
        for number, (topic_id, queue_id) in enumerate(list(store.queues), 1):
            topic = store.topic_by_id(topic_id)
            if topic is not None and self._is_stray(topic, queue_id):
                strayed[topic.name] = max(queue_id + 1, strayed.get(topic.name, 0))
            if number % QUEUES_PER_ITERATION == 0:
                await asyncio.sleep(0)
        for name, count in strayed.items():
            await self._reporting(self._restore_queues(name, count))
        for queue, high in list(self._consumed.items()):
            await self._reporting(self._skip_for_late_groups(queue, high))
            await asyncio.sleep(0)

    async def _reporting(self, change: Awaitable[None]) -> None:
        """Await the change of one topic, whose failure must not hold up the others."""
        try:
            await change
        except FATAL_ERRORS:
            raise
        except DLedgerError as error:
            self._context.tasks.health.record_failure(TASK, error)

    async def _restore_queues(self, name: str, count: int) -> None:
        topic = self._context.store.topic(name)
        if topic is None or topic.read_queue_count >= count:
            return
        logger.info(
            (
                "queues being removed from a topic still have unconsumed messages, making "
                "them readable again: topic=%s read_queues=%d"
            ),
            name,
            count,
        )
        goal = topic.read_queue_count
        restored = msgspec.structs.replace(topic, read_queue_count=count, read_queue_goal=goal)
        await self._submit(restored, copy_of=topic)

    async def _submit(
        self,
        config: TopicConfig,
        remote_groups: Collection[str] = (),
        *,
        copy_of: TopicConfig | None,
    ) -> None:
        """Store a topic, with initial offsets in its new queues for its consumer groups.

        Raises:
            TopicChangingError: `config` is a changed copy of a configuration that is outdated.
                Nothing was proposed.
        """
        is_checked = False

        async def submit(command: bytes) -> None:
            nonlocal is_checked
            if not is_checked:
                check_unchanged(self._context, config.name, copy_of)
                is_checked = True
            await self._context.raft.submit(command)

        store = self._context.store
        wanted = [commands.encode_put_topic(config)]
        queues, now_s = new_queues(store, config), self._context.clock.monotonic
        is_informed = copy_of is not None and now_s() < self._informed_s.get(config.name, -math.inf)
        looks_up = len(queues) == config.read_queue_count and not is_informed
        # The table lacks the remote groups of a topic that an earlier release has extended.
        looks_up |= copy_of is not None and config.write_queue_count > copy_of.write_queue_count
        if queues:
            groups = self._consumers(config.name).union(remote_groups)
            if store.topic(config.name) is None:
                groups.update(generation_of(store.rows, config.name).groups)
            # The check before any other creation has found `remote_groups`.
            if looks_up and (copy_of is not None or config.name.startswith(DEAD_LETTER_PREFIX)):
                groups |= await self._elsewhere.groups_elsewhere(config.name)
            wanted += encode_initial_offsets(store, config.name, queues, groups)
        # Propose all in one loop iteration, so that no other entry comes between them.
        put, *begun = await asyncio.gather(*map(submit, wanted), return_exceptions=True)
        if isinstance(put, BaseException):
            raise put
        for failure in begun:
            if isinstance(failure, BaseException):
                raise PartlyDoneError(
                    f"the topic was stored, but not its initial offsets: {failure}"
                )
        if looks_up:
            self._informed_s[config.name] = now_s() + LOOKUP_REUSE_S

    async def _finish(self, name: str) -> None:
        """Remove a topic's draining queues if all of them are idle and consumed."""
        topic = self._context.store.topic(name)
        if topic is None or not topic.read_queue_goal:
            return
        going = range(topic.read_queue_goal, topic.read_queue_count)
        if self._is_quiet(topic, going) and await self._are_consumed(topic, going):
            reduced = msgspec.structs.replace(
                topic, read_queue_count=topic.read_queue_goal, read_queue_goal=0
            )
            await self._submit(reduced, copy_of=topic)
            self._warn_of_broadcasts(topic, going)
            self._quiet.pop(topic.topic_id, None)
            logger.info(
                "finished reducing a topic's queue count: topic=%s remaining_queues=%d",
                name,
                topic.read_queue_goal,
            )
            await self._restore_for_racing_sends(name, going)

    async def _restore_for_racing_sends(self, name: str, removed: range) -> None:
        """Restore removed queues whose sends were accepted before the removal was applied.

        Until the next periodic check, no consumer, lag or condition would see those messages.
        """
        if self._context.raft.applied_index < self._context.log.last_index:
            await self._context.raft.read_barrier(with_proposals=True)
        topic = self._context.store.topic(name)
        if topic and (strays := [at for at in removed if self._is_stray(topic, at)]):
            await self._restore_queues(name, strays[-1] + 1)

    async def _are_consumed(self, topic: TopicConfig, queue_ids: range) -> bool:
        """Return whether queues are consumed, also by the groups of other broker groups."""

        def are_consumed() -> bool:
            groups = self._readers(topic.name)
            return all(self._is_consumed(topic, queue_id, groups) for queue_id in queue_ids)

        if not are_consumed():
            return False
        bounds = (self._context.store.queue_bounds(topic.topic_id, at) for at in queue_ids)
        if not any(low < high for low, high in bounds):
            return True
        return topic.name not in await self._elsewhere.confirm([topic.name]) and are_consumed()

    def _is_quiet(self, topic: TopicConfig, queue_ids: range) -> bool:
        """Return whether the queues were never written or have been idle for `QUIET_S`."""
        bounds = self._context.store.queue_bounds
        held = sum(bounds(topic.topic_id, queue_id)[1] for queue_id in queue_ids)
        if not has_group_table(self._context.store):
            return held == 0  # the table needs that time to learn of remote consumer groups
        now_s = self._context.clock.monotonic()
        before, since_s = self._quiet.get(topic.topic_id, (None, now_s))
        if before != held:
            self._quiet[topic.topic_id] = held, now_s
            since_s = now_s
        return held == 0 or now_s - since_s >= QUIET_S

    def _warn_of_broadcasts(self, topic: TopicConfig, removed: range) -> None:
        clients, store = self._context.clients, self._context.store
        groups = set(clients.groups_of_topic(topic.name))
        groups -= set(clients.groups_of_topic(topic.name, sharing_only=True))
        bounds = (store.queue_bounds(topic.topic_id, queue_id) for queue_id in removed)
        if groups and any(low < high for low, high in bounds):
            logger.warning(
                "removed queues whose messages broadcasting groups may not have read; to deliver "
                "them, raise the queue count again: topic=%s groups=%s",
                topic.name,
                ",".join(sorted(groups)),
            )

    def _is_stray(self, topic: TopicConfig, queue_id: int) -> bool:
        """Return whether a removed queue has messages that a consumer group has not consumed."""
        if queue_id < topic.queue_count:
            return False
        queue = (topic.topic_id, queue_id)
        low, high = self._context.store.queue_bounds(*queue)
        if low == high:
            return False
        if self._consumed.get(queue) == high:
            return self._has_returned_group(topic, queue_id, high)
        if not self._is_consumed(topic, queue_id, self._readers(topic.name)):
            return True
        self._consumed[queue] = high
        return False

    def _has_returned_group(self, topic: TopicConfig, queue_id: int, high: int) -> bool:
        """Return whether a group that was released in the middle of a queue is awaited again."""
        store = self._context.store
        groups = self._consumers(topic.name)
        positions = (store.consumer_offset(group, topic.name, queue_id) for group in groups)
        return any(at is not None and at < high for at in positions)

    async def _skip_for_late_groups(self, queue: tuple[int, int], high: int) -> None:
        """Commit the end of a removed and consumed queue for the groups that have joined since.

        They cannot read it, but a kept topic waits for a group in each queue without its offset.
        """
        store, (topic_id, queue_id) = self._context.store, queue
        topic = store.topic_by_id(topic_id)
        if (
            topic is not None
            and policy_of(topic).keep_until_consumed
            and queue_id >= topic.read_queue_count
            and store.queue_bounds(*queue)[0] < high
        ):
            groups = self._consumers(topic.name)
            for command in encode_initial_offsets(store, topic.name, {queue_id: high}, groups):
                await self._context.raft.submit(command)

    def _is_consumed(self, topic: TopicConfig, queue_id: int, groups: Collection[str]) -> bool:
        """Return whether a queue is empty or all of `groups` (at least one) have consumed it."""
        store = self._context.store
        low, high = store.queue_bounds(topic.topic_id, queue_id)
        positions = (store.consumer_offset(group, topic.name, queue_id) for group in groups)
        is_known = bool(groups) and topic.name not in self._elsewhere.held
        return low == high or (is_known and all((at or 0) >= high for at in positions))

    def _consumers(self, topic: str) -> set[str]:
        return awaited_groups(self._context, topic)

    def _readers(self, topic: str) -> set[str]:
        """Return the groups that must have consumed a queue before it is removed."""
        return self._consumers(topic) | implicit_groups(topic)


def split_parent_error(name: str, owner: str) -> InvalidParameterError:
    """Return the error for a change that would put a parent of lite topics in two broker groups."""
    return InvalidParameterError(
        f"topic {name} exists in broker group {owner}, and a parent of lite topics "
        "lives in one broker group only: name that one, not the cluster"
    )


def _with_goal(wanted: TopicConfig, existing: TopicConfig) -> TopicConfig:
    """Return the wanted configuration, but with removed queues draining and still readable."""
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
