"""The client through which a process declares, fills, measures and purges work queues.

A work queue is a topic and a consumer group of the same name. The Celery transport and the Taskiq
broker are built on work queues, and receive through `dledger.client.leasing`.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import partial
from typing import Any, Final

import msgspec

from dledger.access.audit import Operation
from dledger.client.admin.client import AsyncAdmin
from dledger.client.admin.deletions import find_copies
from dledger.client.admin.group_config import group_config
from dledger.client.admin.jobs import change_jobs
from dledger.client.admin.topology import delete_route
from dledger.client.cluster.binding_requests import change_bindings
from dledger.client.cluster.creations import declaring, for_output
from dledger.client.cluster.fan_out import fan_out
from dledger.client.cluster.heartbeats import Member
from dledger.client.config import AdminConfig, ProducerConfig, SessionConfig
from dledger.client.consumer.filters import subscribe
from dledger.client.leasing.pop_requests import (
    Popper,
    PopRequest,
    PopSource,
    Terms,
    consumer_data,
    is_permanent,
)
from dledger.client.leasing.prefetcher import DELIVERY_LIMIT, POP_MAX
from dledger.client.leasing.receiver import LEADER_WAIT_S, HookFilter, Receiver
from dledger.client.producer.task_producer import TaskProducer
from dledger.client.quota_wait import read_within_quota
from dledger.client.results import QueueProgress
from dledger.codes import (
    BINDINGS_UNKNOWN,
    EXT_HAS_BINDINGS,
    EXT_HAS_HIDDEN_TOPICS,
    RETRY_PREFIX,
    Refusal,
    RequestCode,
    ResponseCode,
)
from dledger.errors import (
    BrokerResponseError,
    ConnectFailedError,
    DLedgerError,
    InvalidParameterError,
    MessageRejectedError,
    NotPermittedError,
    PartlyDoneError,
    RouteNotFoundError,
    TopicNotFoundError,
)
from dledger.group_names import failures_group
from dledger.message import ReceivedMessage, validate_group
from dledger.model import ConsumeFrom, GroupConfig, MessageQueue, TopicConfig
from dledger.remoting.bodies.jobs import JobChange
from dledger.remoting.bodies.pop import BindingChange
from dledger.remoting.commands import Command
from dledger.remoting.headers import DeleteGroupHeader, GetConsumeStatsHeader, GetTopicConfigHeader
from dledger.remoting.pop_headers import EXT_DELETED, DeleteQueueHeader
from dledger.runtime.lifecycle import start_task

logger = logging.getLogger(__name__)

SEND_TIMEOUT_S: Final = 10.0
PRIORITY_MAX: Final = 255  # as in RabbitMQ
_HEARTBEAT_S: Final = 10.0
_PURGE_LEASE_S: Final = 30.0
_GROUP_LOOKUP_S: Final = 3.0
_SLOW_LOOKUP_S: Final = 0.5
_LOOKUP_PAUSE_S: Final = 30.0  # after a timeout, so that a worker does not wait for each queue


def is_invalid(error: BaseException) -> bool:
    """Return whether a send failed because of its message, so that repeating it is useless."""
    if isinstance(error, BrokerResponseError):
        return error.code == ResponseCode.MESSAGE_ILLEGAL
    return isinstance(error, MessageRejectedError | InvalidParameterError)


class WorkQueueClient:
    """The clients of one cluster that all work queues of a process share.

    Use it on the event loop that ran `start`.

    Args:
        identity: The arguments `nameserver`, `tls`, `access_key` and `secret_key` of a client.
        producer_group: Identifies the application to operators.
        timeout_s: The timeout of a send or a declaration, including retries.
        is_worker: Returns whether the caller runs tasks. Its new topics may then exceed its team's
            quota, because a refusal could end a chain. Any caller may extend an existing queue.

    Attributes:
        session: The producer's session, which all receivers share.
    """

    def __init__(
        self,
        identity: Mapping[str, Any],
        producer_group: str,
        timeout_s: float = SEND_TIMEOUT_S,
        *,
        is_worker: Callable[[], bool] = bool,
    ) -> None:
        session = SessionConfig(operation_timeout_s=timeout_s, heartbeat_s=_HEARTBEAT_S)
        sending = ProducerConfig(send_timeout_s=timeout_s, session=session)
        self.producer = TaskProducer(producer_group, config=sending, **identity)
        self.admin = AsyncAdmin(config=AdminConfig(session=session), **identity)
        self.session = self.producer.session
        self._is_worker = is_worker
        self._declaring = asyncio.Lock()
        self._ensuring: dict[str, asyncio.Semaphore] = {}  # where `ensure_topic` waits, by topic
        self._topics: set[str] = set()  # known to exist
        self._priorities: dict[str, int] = {}  # the highest priority, by topic
        self._delivery_limits: dict[str, int] = {}
        self._next_lookup_s = 0.0
        self._members: dict[str, Member] = {}
        self._consumers: Counter[str] = Counter()

    async def start(self) -> None:
        """Start the clients. The servers need not be running yet."""
        await self.producer.start()
        await self.admin.start()

    async def close(self) -> None:
        """Wait for the messages in flight, then disconnect."""
        await self.producer.close()
        await self.admin.close()

    # --- declaring ------------------------------------------------------------------------------

    async def has_topic(self, topic: str) -> bool:
        """Return whether a topic exists."""
        try:
            await self.admin.queues(topic)
        except RouteNotFoundError:
            return False
        return True

    async def is_listed(self, topic: str) -> bool:
        """Return whether a nameserver lists a topic now. For `has_topic`, a cached route counts."""
        try:
            await self.session.route(topic, refresh=True)
        except RouteNotFoundError:
            return False
        return not self.session.routes.is_unlisted(topic)

    async def is_gone(self, topic: str) -> bool:
        """Return whether no nameserver lists a topic, although every broker group has a leader."""
        if await self.is_listed(topic):
            return False
        brokers = (await self.admin.cluster()).brokers
        led = [name for name, data in brokers.items() if 0 in data.addresses]
        return bool(led) and not await self.session.missing_groups(led)

    def knows_topic(self, topic: str) -> bool:
        """Return whether `ensure_topic` has nothing to do. Thread-safe."""
        return topic in self._topics

    async def ensure_topic(self, topic: str, *, is_ordered: bool = False) -> None:
        """Create a topic if it does not exist; if `is_ordered`, with one queue in the cluster.

        The calls for a topic return in their order, so that the sends after them keep theirs.
        """
        if topic in self._topics and topic not in self._ensuring:
            return
        turns = self._ensuring.setdefault(topic, asyncio.Semaphore())
        async with turns:
            if topic not in self._topics:
                await self._create_if_missing(topic, is_ordered=is_ordered)
        turns.release()  # one more turn, so that the calls leave faster than a sender adds them
        if not turns.locked():
            self._ensuring.pop(topic, None)

    async def _create_if_missing(self, topic: str, *, is_ordered: bool) -> None:
        async with self._declaring:
            if topic not in self._topics and not await self.has_topic(topic):
                # Workers start at the earliest offset, so they skip nothing after an outage.
                if is_ordered:
                    await self.create_ordered_topic(topic, force=True)
                else:
                    with for_output(self._is_worker()), declaring():
                        await self.admin.create_topic(topic, force=True)
                logger.info("topic created: topic=%s", topic)
            self._topics.add(topic)

    async def create_ordered_topic(self, topic: str, *, force: bool = False) -> None:
        """Create a topic with one queue in the cluster. For `force`, see `Admin.create_topic`."""
        running = sorted((await self.admin.cluster()).brokers)
        names = (await self.admin.migration().prefer_routed(running))[:1] or None
        with for_output(self._is_worker()), declaring():
            await self.admin.create_topic(topic, queue_count=1, broker_names=names, force=force)

    async def extend_topic(self, topic: str, broker_name: str) -> None:
        """Create a topic in a broker group that lacks it, unless no broker group has it."""
        try:
            route = await self.session.route(topic, refresh=True)
        except RouteNotFoundError:
            return
        if broker_name not in route.groups:
            with for_output():
                await self.admin.create_topic(topic, broker_names=[broker_name])

    async def ensure_topic_in(self, topic: str, broker_names: Sequence[str]) -> None:
        """Create a topic in those of the broker groups that lack it. Their leaders are asked."""
        if None in [await self._topic_config(name, topic) for name in broker_names]:
            with for_output(), declaring():
                await self.admin.create_topic(topic, broker_names=broker_names, force=True)
            await self.session.route(topic, refresh=True)
            # Another process may have deleted the queue with its settings.
            if priority_max := self._priorities.pop(topic, 0):
                await self.prioritize(topic, priority_max, extends=False)
            if count := self._delivery_limits.pop(topic, 0):
                await self.limit_deliveries(topic, count)

    async def _topic_config(self, broker_name: str, topic: str) -> Command | None:
        """Return a broker group's response about a topic, or None if it lacks the topic."""
        header = GetTopicConfigHeader(topic=topic)
        try:
            return await self.session.call_leader(broker_name, RequestCode.GET_TOPIC_CONFIG, header)
        except BrokerResponseError as error:
            if error.code != ResponseCode.TOPIC_NOT_EXIST:
                raise
            return None

    def has_priorities(self, queue: str) -> bool:
        """Return whether `prioritize` was called for a queue. Thread-safe."""
        return queue in self._priorities

    async def prioritize(self, queue: str, priority_max: int, *, extends: bool = True) -> None:
        """Give an existing queue the priorities 0 to `priority_max`.

        Unless `extends`, a queue that already has priorities keeps their range.
        """
        if self._priorities.get(queue, -1) >= priority_max:
            return
        configs = await self.admin.topic(queue)
        known = configs.values()
        is_plain = any(c.attributes.get("message.type", "").upper() != "PRIORITY" for c in known)
        if (extends or is_plain) and any(c.write_queue_count <= priority_max for c in known):
            await self.admin.create_topic(
                queue, queue_count=priority_max + 1, broker_names=[*configs]
            )
        if is_plain:
            await self.admin.inspector().change_topic(queue, {"message.type": "PRIORITY"})
        await self.session.route(queue, refresh=True)
        self._priorities[queue] = priority_max

    async def limit_deliveries(self, queue: str, count: int) -> None:
        """Have brokers dead-letter a queue's messages after `count` deliveries."""
        if self._delivery_limits.get(queue) == count:
            return
        known = await self.group_configs(queue)

        async def update(name: str) -> None:
            """Keep the broker group's other settings, which may be newer than another one's."""
            own = await group_config(self.session, name, queue)
            config = next(filter(None, [own, *known]), GroupConfig(name=queue))
            changed = msgspec.structs.replace(config, retry_max=count - 1)
            with for_output():
                await self.admin.topology().extend_groups(name, [changed])

        if any(each is None or each.retry_max != count - 1 for each in known):
            await fan_out(await self.session.require_broker_names(), update)
        self._delivery_limits[queue] = count

    async def fetch_delivery_limit(self, queue: str) -> int | None:
        """Return a queue's limit of deliveries, or None if no broker responds soon."""
        now_s = asyncio.get_running_loop().time
        if queue in self._delivery_limits or now_s() < self._next_lookup_s:
            return self._delivery_limits.get(queue)
        try:
            async with asyncio.timeout(_GROUP_LOOKUP_S):
                known = await self.group_configs(queue)
        except TimeoutError:
            self._next_lookup_s = now_s() + _LOOKUP_PAUSE_S
            return None
        except DLedgerError:
            return None
        limits = (each.retry_max + 1 for each in known if each and each.retry_max >= 0)
        return min(limits, default=DELIVERY_LIMIT)

    async def group_configs(self, queue: str) -> list[GroupConfig | None]:
        """Return the settings of a queue's consumer group in each broker group; None if absent.

        Once one has it, those that fail or respond much later are left out.
        """
        found: dict[str, GroupConfig | None] = {}

        async def look_up(name: str) -> None:
            found[name] = await group_config(self.session, name, queue)

        lookups = [start_task(look_up(name)) for name in await self.session.require_broker_names()]
        try:
            while not any(found.values()) and not all(task.done() for task in lookups):
                await asyncio.wait(lookups, timeout=_SLOW_LOOKUP_S)
            if not any(found.values()):
                await asyncio.gather(*lookups)  # raises the first error
            return [found[name] for name in sorted(found)]
        finally:
            for task in lookups:
                task.cancel()
            await asyncio.gather(*lookups, return_exceptions=True)

    async def delete(self, queue: str, *, if_empty: bool = False, if_unused: bool = False) -> bool:
        """Delete a queue with its messages and bindings. Only empty one that is an exchange.

        Each broker group checks the conditions as it deletes its part. Return False if one of them
        has kept the queue. The other parts are then created again, if the user may do so.
        """
        for topic in (queue, RETRY_PREFIX + queue):
            await self.admin.retention().check_unprotected(topic, "delete")
        self._topics.discard(queue)
        self._priorities.pop(queue, None)
        self._delivery_limits.pop(queue, None)
        if (is_exchange := await self._is_exchange(queue)) is False:
            header = DeleteQueueHeader(topic=queue, if_empty=if_empty, if_unused=if_unused)
            if await self._delete_parts(header):
                with contextlib.suppress(NotPermittedError):
                    if any(await self.group_configs(failures_group(queue))):
                        await self.admin.delete_group(failures_group(queue))
                return True
            if if_empty or if_unused:
                return False
        await self._unbind(queue)
        if not if_empty:  # otherwise any task has arrived since the check
            # The consumer group stays: without its offsets, running workers would repeat old tasks.
            await self.admin.reset_offsets(queue, queue, ConsumeFrom.LATEST)
        logger.warning(
            "queue emptied instead of deleted, because other queues are bound to the exchange with "
            "its name; it keeps new tasks until `dledger consumer release`: queue=%s",
            queue,
        )
        if is_exchange is None:
            cause = ConnectFailedError(f"it may know of bindings, so {queue} was only emptied")
            raise PartlyDoneError(["the running broker groups"], {"a silent broker group": cause})
        return True

    async def _delete_parts(self, header: DeleteQueueHeader) -> bool:
        """Delete the parts with bindings last, so that a queue that is kept stays bound."""
        queue, names = header.topic, await self.session.require_broker_names()
        read = await self.admin.consumer_progress(queue) if header.if_empty else []
        bound = {it.queue.broker_name for it in read if it.queue.topic != queue}
        parts = {}
        with contextlib.suppress(TopicNotFoundError):
            parts = await self.admin.topic(queue)
        for stage in filter(None, [sorted({*names} - bound), sorted(bound)]):
            results = await self.session.change_groups(partial(self._delete_part, header), stage)
            if not all(results.values()):
                await self._restore_parts(queue, parts)
                return False
        await delete_route(self.session, queue)
        if len(names) > 1:
            await self._delete_inherited_group(queue)
        return True

    async def _delete_inherited_group(self, queue: str) -> None:
        """Delete the copies of a deleted queue's consumer group, unless the queue is back."""
        header = DeleteQueueHeader(topic=queue, group_only=True)
        for name in await find_copies(self.admin.consumer_progress(queue)):
            with contextlib.suppress(DLedgerError):  # `doctor` reports a topic that waits for it
                await self.session.call_leader(name, RequestCode.DELETE_QUEUE, header)

    async def _restore_parts(self, queue: str, parts: Mapping[str, TopicConfig]) -> None:
        topology = self.admin.topology()
        with contextlib.suppress(NotPermittedError, TopicNotFoundError), for_output():
            group = next(filter(None, await self.group_configs(queue)), None)
            for name in sorted(parts.keys() - await self.admin.topic(queue)):
                await topology.copy_topic(name, parts[name])
                if group is not None:
                    await topology.extend_groups(name, [group])
        self.session.routes.forget(queue)

    async def _delete_part(self, header: DeleteQueueHeader, broker_name: str) -> bool:
        queue, call = header.topic, partial(self.session.call_leader, broker_name)
        try:
            return (await call(RequestCode.DELETE_QUEUE, header)).ext[EXT_DELETED] == "1"
        except BrokerResponseError as error:
            if error.code != ResponseCode.REQUEST_CODE_NOT_SUPPORTED:
                raise
        if header.if_empty:
            raise InvalidParameterError(
                f"if_empty requires feature level 5 in broker group {broker_name}, so {queue} was "
                "kept there: upgrade its replicas, or stop the senders and delete without if_empty"
            )
        await self.admin.topology().delete(broker_name, queue)
        group = DeleteGroupHeader(group=queue, clean_offset=True)
        await call(RequestCode.DELETE_SUBSCRIPTION_GROUP, group)
        return True

    async def _is_exchange(self, topic: str) -> bool | None:
        """Return whether another queue may be bound to a queue's topic; None during an outage."""
        if await self.is_gone(topic):  # its cached route may have a forgotten broker group
            return False
        try:
            route = await self.session.route(topic, refresh=True)
        except RouteNotFoundError:
            return False
        if await self.session.missing_groups((await self.admin.cluster()).brokers):
            return None  # only a broker group that is down may know the bindings
        for name in route.groups:
            response = await self._topic_config(name, topic)
            found = "0" if response is None else response.ext.get(EXT_HAS_BINDINGS, "0")
            if found != "0":
                return None if found == BINDINGS_UNKNOWN else True
        # Brokers have no binding of a queue whose workers read the topic themselves.
        readers = {*await self.admin.topic_consumers(topic)} - {topic}
        return any([await self._may_be_bound(reader, topic, route.groups) for reader in readers])

    async def _may_be_bound(self, reader: str, topic: str, broker_names: Iterable[str]) -> bool:
        """Return whether a consumer group of a topic may be a queue that is bound to it."""
        if not await self.has_topic(reader):
            return False
        try:
            states = [
                await change_bindings(self.session, name, topic, reader, BindingChange())
                for name in broker_names
            ]
        except NotPermittedError:
            return True
        return any(state.rules != [] for state in states)

    async def _unbind(self, queue: str) -> None:
        """Delete all bindings of a queue."""
        read = [each.queue for each in await self.admin.consumer_progress(queue)]
        for broker_name, topic in sorted({(each.broker_name, each.topic) for each in read}):
            change = partial(change_bindings, self.session, broker_name, topic, queue)
            if topic != queue and (rules := (await change(BindingChange())).rules):
                await change(BindingChange(remove=rules))

    # --- consuming ------------------------------------------------------------------------------

    def receiver(
        self, queue: str, other_topics: Mapping[str, str] | None = None, *, may_block: bool = False
    ) -> Receiver:
        """Return a receiver of a queue's messages.

        Args:
            other_topics: Further topics to receive from, each with a tag expression.
            may_block: Ask brokers to extend the leases while this process is connected but blocked.
        """
        validate_group(queue)
        expressions = {queue: "*", **(other_topics or {})}
        subscriptions = {topic: subscribe(topic, each, 0) for topic, each in expressions.items()}
        popper = Popper(self.session, queue, may_block=may_block)
        return Receiver(popper, subscriptions, HookFilter(popper).passing)

    def join(self, queue: str) -> None:
        """Show this process as a member of a queue's consumer group, until `leave`."""
        self._consumers[queue] += 1
        if queue not in self._members:
            subscription = subscribe(queue, "*", self.session.wall_ms())
            data = consumer_data(queue, [subscription], ConsumeFrom.EARLIEST)
            self._members[queue] = self.session.join(data, [queue], lambda: None)

    async def leave(self, queue: str) -> None:
        """Undo one call of `join`."""
        self._consumers[queue] -= 1
        if not self._consumers[queue]:
            del self._consumers[queue]
            await self.session.leave(self._members.pop(queue))

    async def consumer_count(self, queue: str) -> int:
        """Return the number of processes that consume from a queue."""
        online = await self.admin.consumer_connections(queue)
        return 0 if online is None else len(online.connections)

    async def length(self, queue: str, topics: Iterable[str]) -> int:
        """Count the messages in a queue's topics that are due and that no worker holds."""
        return sum(
            [
                max(0, progress.lag - progress.unacked)
                for topic in topics
                for progress in await self.admin.consumer_progress(queue, topic)
            ]
        )

    async def has_pending(self, queue: str) -> bool:
        """Return whether a queue may have delayed or unacknowledged messages, also in exchanges."""
        if await self._has_hidden_topics(queue):
            return True
        before = await self.admin.consumer_progress(queue)
        if any(each.lag for each in before):
            return True
        for topic in sorted({queue, RETRY_PREFIX + queue, *(each.queue.topic for each in before)}):
            parts = await self.admin.waiting().timers(topic, count_max=1)
            if parts.missing or any(of.timers or not of.is_whole for of in parts.found.values()):
                return True
        # A delayed message may have become due meanwhile, and its task may be delayed again.
        after = await self.admin.consumer_progress(queue)
        return any(each.lag for each in after) or _ends(after, queue) != _ends(before, queue)

    async def _has_hidden_topics(self, queue: str) -> bool:
        """Return whether a queue receives messages from a topic that the user may not see."""
        header = GetConsumeStatsHeader(consumer_group=queue)
        for name in await self.session.require_broker_names():
            response = await self.session.call_leader(name, RequestCode.GET_CONSUME_STATS, header)
            if EXT_HAS_HIDDEN_TOPICS in response.ext:
                return True
        return False

    async def purge(self, receiver: Receiver) -> int:
        """Discard the messages that `length` counts, and return their number.

        They are popped and cancelled. Moving the offsets instead would also discard the messages
        that workers hold, which must return if a worker dies.
        """
        group, sources = receiver.popper.group, await receiver.sources()
        backlogs = [
            each
            for topic in dict.fromkeys(source.topic for source in sources)
            for each in await self.admin.consumer_progress(group, topic)
            if PopSource(topic, each.queue.broker_name) in sources
        ]
        for topic in dict.fromkeys(each.queue.topic for each in backlogs if each.lag):
            await self.admin.retention().check_unprotected(topic, "purge")
        return sum([await _discard(receiver, each) for each in backlogs])


async def _discard(receiver: Receiver, backlog: QueueProgress) -> int:
    """Acknowledge the available messages of a backlog, but no later ones. Return their number."""
    queue, end, count = backlog.queue, backlog.broker_offset, 0
    source = PopSource(queue.topic, queue.broker_name, queue.queue_id)
    terms = Terms(_PURGE_LEASE_S, Operation.PURGE.fields())
    while count < backlog.lag:
        request = PopRequest(source, min(backlog.lag - count, POP_MAX), terms, LEADER_WAIT_S)
        found = await read_within_quota(partial(receiver.lease, request))
        later = [each for each in found if each.queue_offset >= end]
        earlier = [each for each in found if each.queue_offset < end]
        await receiver.popper.release_unused(later)
        if earlier:
            await _purge(receiver.popper, source, earlier)
        count += len(earlier)
        if later or not found:
            break
    return count


async def _purge(popper: Popper, source: PopSource, leased: list[ReceivedMessage]) -> None:
    """Discard messages so that their history says so. Older brokers can only acknowledge them."""
    offsets = [each.queue_offset for each in leased]
    change = JobChange(
        action="purge", topic=source.topic, queue_id=source.queue_id, offsets=offsets
    )
    try:
        await change_jobs(popper.session, source.broker_name, popper.group, change)
    except BrokerResponseError as refusal:
        if not is_permanent(refusal) or refusal.refusal is Refusal.PROTECTED:
            raise
        for error in filter(None, await popper.ack_all(leased)):
            raise error from None


def _ends(progress: Iterable[QueueProgress], queue: str) -> dict[MessageQueue, int]:
    """Return the end offsets of a queue's own topics. Its exchanges also grow for other queues."""
    own = queue, RETRY_PREFIX + queue
    return {each.queue: each.broker_offset for each in progress if each.queue.topic in own}
