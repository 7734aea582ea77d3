"""Client-side rebalancing: every member computes the same assignment independently."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Iterable, Sequence
from functools import partial

from dledger.allocation import Change, difference, strategy
from dledger.client.cluster.session import ClientSession
from dledger.client.config import PushConsumerConfig
from dledger.client.consumer.assigned_queues import AssignedQueues
from dledger.client.retry import backoff_s
from dledger.client.tasks import log_failure, run_concurrently
from dledger.codes import EXT_NARROWER, RequestCode
from dledger.errors import BrokerResponseError, DLedgerError, RouteNotFoundError
from dledger.model import MessageModel, MessageQueue
from dledger.remoting.bodies.lists import decode_consumer_ids
from dledger.remoting.headers import GetConsumerListHeader
from dledger.runtime.lifecycle import start_task

logger = logging.getLogger(__name__)

_UNBALANCED_S = 1.0
_RETRY_TOPIC_MIN_S = 0.25
_HANDOFF_DELAY_S = 0.1
_BROKER_TIMEOUT_S = 1.0  # for a broker group that does not respond while others do


class Rebalancer:
    """The task that keeps a member's queue assignment up to date. Not thread-safe.

    Args:
        message_model: With `BROADCASTING`, every member is assigned all queues.
        assigned: The queues to update.
        retry_topic: The group's retry topic, which may be created late, or an empty string.
        unbalanced: An event that is set whenever the assignment may have changed.
    """

    def __init__(
        self,
        session: ClientSession,
        group: str,
        topics: Iterable[str],
        config: PushConsumerConfig,
        message_model: MessageModel,
        assigned: AssignedQueues,
        *,
        retry_topic: str,
        unbalanced: asyncio.Event,
    ) -> None:
        self._session = session
        self._group = group
        self._topics = frozenset(topics)
        self._config = config
        self._message_model = message_model
        self._assigned = assigned
        self._retry_topic = retry_topic
        self._unbalanced = unbalanced
        self._balanced_once = asyncio.Event()
        self._moving: dict[tuple[str, str], asyncio.Task[bool]] = {}  # by topic and broker group
        self._wanted: dict[str, Sequence[MessageQueue]] = {}
        self.last_error: DLedgerError | None = None
        self._allocate = strategy(
            config.strategy,
            virtual_nodes=config.strategy_virtual_nodes,
            rooms=config.strategy_rooms,
            configured=config.strategy_queues,
        )

    async def wait_balanced(self, timeout_s: float | None) -> bool:
        """Wait for the first rebalance; return `False` on timeout."""
        try:
            async with asyncio.timeout(timeout_s):
                await self._balanced_once.wait()
        except TimeoutError:
            return False
        return True

    def route_changed(self, topic: str) -> None:
        """Request a rebalance if `topic` is subscribed."""
        if topic in self._topics:
            self._unbalanced.set()

    async def run(self) -> None:
        """Rebalance periodically and on request, until cancelled."""
        try:
            await self._run()
        finally:
            if self._moving:  # let revoked queues commit their offsets
                _, late = await asyncio.wait(list(self._moving.values()), timeout=_BROKER_TIMEOUT_S)
                for task in late:
                    task.cancel()

    async def _run(self) -> None:
        retry_misses = 0
        while True:
            self._unbalanced.clear()
            topics = sorted(self._topics)
            shared = await run_concurrently([partial(self._rebalance, topic) for topic in topics])
            ready = settled = True
            for topic, result in zip(topics, shared, strict=True):
                if isinstance(result, DLedgerError):
                    logger.info("rebalance failed: topic=%s error=%s", topic, result)
                    self.last_error = result
                done = result is True
                if topic == self._retry_topic:
                    retry_misses = 0 if done else retry_misses + 1
                else:
                    ready &= done
                    settled &= done or self._only_leaderless_missing(topic)
            if settled:
                self._balanced_once.set()
            pause = self._config.rebalance_interval_s
            if ready:
                self.last_error = None
            else:
                pause = min(pause, _UNBALANCED_S)
            if ready and retry_misses:
                # The retry topic appears shortly after the group's first member joins, or never.
                pause = min(pause, backoff_s(retry_misses, _RETRY_TOPIC_MIN_S, pause))
            try:
                async with asyncio.timeout(pause):
                    await self._unbalanced.wait()
            except TimeoutError:
                pass

    async def _rebalance(self, topic: str) -> bool:
        """Rebalance one topic; return whether its assignment is complete."""
        try:
            route = await self._session.route(topic)
        except RouteNotFoundError:
            await (
                self._session.register_with_all_groups()
            )  # one of the broker groups will create the topic
            return False  # retried soon
        names = sorted({queue.broker_name for queue in route.subscribe_queues})
        if not names:
            self._session.refresh_soon(topic)
            return False
        wanted: Sequence[MessageQueue] = route.subscribe_queues
        members, is_known = [self._session.client_id], True
        if self._message_model is MessageModel.CLUSTERING:
            members, is_known = await self._members(topic, names)
            if not is_known:
                # The leader does not list us yet, so the other members do not count us either.
                await self._session.heartbeat_now()
                members, is_known = await self._members(topic, names)
            wanted = self._allocate(route.subscribe_queues, members, self._session.client_id)
        self._wanted[topic] = wanted
        assigned = [queue for queue in self._assigned.windows if queue.topic == topic]
        change = difference(assigned, wanted)
        if change.revoked or change.added:
            logger.info(
                "rebalance changes this consumer's queues: group=%s topic=%s members=%d "
                "added=%s revoked=%s",
                self._group,
                topic,
                len(members),
                [tuple(queue[1:]) for queue in change.added],
                [tuple(queue[1:]) for queue in change.revoked],
            )
        is_complete = await self._apply(topic, change, has_others=len(members) > 1)
        # A move that is still running needs its locks for its last commits.
        if all(moving != topic for moving, _ in self._moving):
            is_complete &= await self._assigned.unlock_unwanted(topic, wanted)
        if topic == self._retry_topic and self._lacks_broker_group(names):
            self._session.refresh_soon(topic)
            return False
        return is_complete and is_known

    def _lacks_broker_group(self, names: Sequence[str]) -> bool:
        """Return whether this member consumes from a broker group that is not among `names`."""
        return any(queue.broker_name not in names for queue in self._assigned.windows)

    async def _apply(self, topic: str, change: Change, *, has_others: bool) -> bool:
        """Apply an assignment change; return whether it is complete.

        Each broker group has at most one task per topic. The task of an unresponsive broker group
        is not awaited.
        """
        tasks: set[asyncio.Task[bool]] = set()
        late: set[asyncio.Task[bool]] = set()
        for name in sorted({queue.broker_name for queue in (*change.revoked, *change.added)}):
            task = self._moving.get((topic, name))
            if task is None:
                revoked = [queue for queue in change.revoked if queue.broker_name == name]
                added = [queue for queue in change.added if queue.broker_name == name]
                task = start_task(
                    self._move(revoked, added, has_others=has_others), f"move {topic} {name}"
                )
                self._moving[topic, name] = task
                task.add_done_callback(partial(self._moved, (topic, name)))
            (tasks if self._session.has_leader(name) else late).add(task)
        if tasks:
            tasks, slow = await asyncio.wait(tasks, timeout=_BROKER_TIMEOUT_S)
            late |= slow
        for task in late:
            task.add_done_callback(lambda _: self._unbalanced.set())
        return not late and all(task.exception() is None and task.result() for task in tasks)

    async def _move(
        self, revoked: list[MessageQueue], added: list[MessageQueue], *, has_others: bool
    ) -> bool:
        """Give up the `revoked` queues and start the `added` ones, all in one broker group.

        If the consumer group has other members, pause first so that the previous owner of an added
        queue can commit.
        """
        await self._assigned.revoke(revoked)
        if added and has_others:
            await asyncio.sleep(_HANDOFF_DELAY_S)
        takeable = await self._assigned.lockable(added)
        results = await run_concurrently(
            [partial(self._assigned.assign, queue) for queue in takeable]
        )
        for queue, error in zip(takeable, results, strict=True):
            if error is not None:
                logger.info(
                    ("cannot start pulling from an assigned queue; will retry: queue=%s error=%s"),
                    queue,
                    error,
                )
                self.last_error = error
                self._session.denials.record(error)
        return len(takeable) == len(added) and not any(results)

    def _moved(self, key: tuple[str, str], task: asyncio.Task[bool]) -> None:
        del self._moving[key]
        log_failure(task)

    def _only_leaderless_missing(self, topic: str) -> bool:
        """Return whether a topic is partly assigned, lacking only queues that have no leader."""
        wanted = self._wanted.get(topic, ())
        lacking = [queue for queue in wanted if queue not in self._assigned.windows]
        return len(lacking) < len(wanted) and not any(
            self._session.has_leader(queue.broker_name) for queue in lacking
        )

    async def _members(self, topic: str, broker_names: Sequence[str]) -> tuple[list[str], bool]:
        """Return the members that divide a topic's queues, and whether the broker knows this one.

        The first broker group that responds decides. All members query them in the same order,
        leaderless ones last, so that they get the same list.

        Raises:
            DLedgerError: No broker group responds.
        """
        names = sorted(broker_names, key=lambda name: not self._session.has_leader(name))
        for name in names:
            try:
                response = await self._session.call_leader(
                    name,
                    RequestCode.GET_CONSUMER_LIST_BY_GROUP,
                    GetConsumerListHeader(consumer_group=self._group, topic=topic),
                    timeout_s=None if name == names[-1] else _BROKER_TIMEOUT_S,
                )
            except BrokerResponseError as error:
                self._session.denials.record(error)
                logger.debug(
                    "cannot list the consumer group's members: group=%s error=%s",
                    self._group,
                    error,
                )
                return [], False
            except DLedgerError:
                if name == names[-1]:
                    raise
            else:
                members = decode_consumer_ids(response.body)
                narrower = response.ext.get(EXT_NARROWER, "").split("\n")
                return members, self._session.client_id in (*members, *narrower)
        return [], False
