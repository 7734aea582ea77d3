"""Receiving when a caller asks: the choice among the topics and broker groups.

With several sources, a long poll on each finds out which has messages, without leasing any. With
one source besides the retry topic, the pop itself waits. That needs a subscription without a
filter: a waiting pop would still skip messages after its filter has been replaced. It also
needs a broker from which the pop can be withdrawn.
"""

from __future__ import annotations

import asyncio
import logging
import math
from collections.abc import Sequence
from contextlib import suppress
from functools import partial
from typing import Any, Final

from dledger.client.config import SimpleConsumerConfig
from dledger.client.consumer.filters import MATCH_ALL, Subscription
from dledger.client.leasing.pop_requests import PopSource
from dledger.client.leasing.receiver import Receiver
from dledger.client.leasing.shared_pops import Demand, SharedPops
from dledger.client.leasing.waiting_pops import WaitingPops
from dledger.codes import ResponseCode
from dledger.errors import BrokerResponseError, DLedgerError, PermissionDeniedError
from dledger.message import ReceivedMessage
from dledger.runtime.lifecycle import start_task

logger = logging.getLogger(__name__)

_RETRY_TOPIC_CHECK_S: Final = 2.0
_RETRY_TOPIC_TURN: Final = 16  # of this many pops, one starts with the retry topic
_CLOSE_S: Final = 2.0  # how long `close` waits for withdrawals and releases
_PAUSE_S: Final = 0.05  # after a long poll that has failed or ended early


class Poller:
    """Pops from a receiver's sources in turn, and long-polls all of them. Calls may overlap."""

    def __init__(self, receiver: Receiver, config: SimpleConsumerConfig) -> None:
        self._receiver = receiver
        self._session = receiver.popper.session
        self._config = config
        self._leaderless: set[str] = set()  # broker groups that have had their `leader_wait_s`
        self._retry_checked_s = -math.inf
        # Long polls in flight, at most one per source. They outlive the call that started them.
        self._long_polls: dict[PopSource, asyncio.Task[bool]] = {}
        self._changed = asyncio.Event()
        self._round_robin = 0
        self._retry_turn = _RETRY_TOPIC_TURN  # as a value of `_round_robin`
        # False from a cancelled receive until a pop finds nothing. Later receives can take the
        # messages of a pop that does not wait, but not those of a withdrawn one.
        self._may_wait = True
        self._is_closed = False
        self._waiting_pops = WaitingPops(receiver.popper)
        self._shared_pops = SharedPops(receiver.popper, self._lease, config.receive_max)

    def stop(self) -> None:
        """Make all calls return without messages."""
        self._is_closed = True
        self._changed.set()
        self._shared_pops.stop()

    async def close(self) -> None:
        """End the long polls."""
        self.stop()
        await self._waiting_pops.close(_CLOSE_S)
        await self._shared_pops.close(_CLOSE_S)
        long_polls = list(self._long_polls.values())
        for long_poll in long_polls:
            long_poll.cancel()
        await asyncio.gather(*long_polls, return_exceptions=True)

    def subscriptions_changed(self) -> None:
        """End all waits, so that they begin again with the current topics and filters."""
        self._waiting_pops.withdraw_all()
        self._shared_pops.subscriptions_changed()
        for long_poll in self._long_polls.values():
            long_poll.cancel()
        self._long_polls.clear()
        self._changed.set()
        self._changed = asyncio.Event()

    async def pop(
        self,
        count: int,
        lease_s: float,
        first: PopSource | None,
        deadline: float,
        wait_s: float,
        for_handlers: bool = False,
    ) -> list[ReceivedMessage]:
        """Pop from each source in turn, starting with `first`, until one returns messages.

        Concurrent calls share these pops. After `wait_for_pop`, a single pop may instead wait for
        up to `wait_s`.

        Raises:
            DLedgerError: There are no messages, and a broker denied permission or none responded.
        """
        until_s = asyncio.get_running_loop().time() + wait_s
        demand = Demand(count, lease_s, first, until_s, deadline, for_handlers)
        return self._receiver.accept(await self._shared_pops.pop(demand))

    async def _lease(
        self, demand: Demand, interrupts: Sequence[asyncio.Future[Any]]
    ) -> list[ReceivedMessage]:
        self._round_robin += 1
        sources = await self._sources(self._round_robin)
        if self._may_wait and (found := await self._pop_waiting(sources, demand, interrupts)):
            return found
        if self._is_closed or any(each.done() for each in interrupts):
            self._may_wait = False
            return []
        if not (found := await self._pop_in_turn(sources, demand)):
            self._may_wait = True
        elif found[0].source_topic == self._receiver.retry_topic != sources[0].topic:
            self._round_robin -= 1  # no other source has had its turn
            self._retry_turn = self._round_robin + 2
        return found

    async def _pop_in_turn(self, sources: list[PopSource], demand: Demand) -> list[ReceivedMessage]:
        count, lease_s, first, _, deadline, for_handlers = demand
        now = asyncio.get_running_loop().time
        sources = self._available(sources)
        sources.sort(key=lambda source: source != first)
        if self._round_robin >= self._retry_turn:  # or a backlog would hold up replays for good
            self._retry_turn = self._round_robin + _RETRY_TOPIC_TURN
            sources.sort(key=lambda source: source.topic != self._receiver.retry_topic)
        errors: list[DLedgerError] = []
        for source in sources:
            timeout_s = min(self._config.leader_wait_s, deadline - now())
            try:
                found = await self._receiver.lease_available(
                    source, count, lease_s, timeout_s, for_handlers
                )
            except DLedgerError as error:
                logger.debug(
                    "cannot receive messages from a broker group: source=%s error=%s", source, error
                )
                self._session.denials.record(error)
                if not self._session.has_leader(source.broker_name):
                    self._leaderless.add(source.broker_name)
                errors.append(error)
                continue
            self._leaderless.discard(source.broker_name)
            if found:
                return found
        denials = [each for each in errors if _is_denial(each)]
        if denials or (errors and len(errors) == len(sources)):
            raise (denials or errors)[-1]
        return []

    async def _pop_waiting(
        self, sources: list[PopSource], demand: Demand, interrupts: Sequence[asyncio.Future[Any]]
    ) -> list[ReceivedMessage]:
        """Let a pop wait, if long polls on all other sources have found nothing so far."""
        now = asyncio.get_running_loop().time
        wait_s = min(demand.until_s - now(), self._config.poll_s)
        subscription = self._waiting_subscription(sources)
        others = [self._long_polls.get(source) for source in sources[1:]]
        watched = [each for each in others if each is not None and not each.done()]
        if subscription is None or wait_s <= 0 or self._is_closed or len(watched) < len(others):
            return []
        until_s, timeout_s = now() + wait_s, min(wait_s, self._config.leader_wait_s)
        source, (count, lease_s, *_) = sources[0], demand
        lease = partial(self._receiver.lease, for_handlers=demand.for_handlers)
        request = partial(lease, source, subscription, count, lease_s, timeout_s)
        try:
            found = await self._waiting_pops.pop(source, request, wait_s, [*watched, *interrupts])
        except DLedgerError:
            found = []  # the next pop reports a lasting error
        if found == [] and now() < until_s:
            await asyncio.sleep(min(until_s - now(), _PAUSE_S))
        return found or []

    def _waiting_subscription(self, sources: list[PopSource]) -> Subscription | None:
        """Return the subscription of the first source, if a pop may wait there."""
        receiver = self._receiver
        if not sources or any(source.topic != receiver.retry_topic for source in sources[1:]):
            return None
        source, subscription = sources[0], receiver.subscriptions.get(sources[0].topic)
        if subscription is None or subscription.expression != MATCH_ALL:
            return None
        name = source.broker_name
        if name in self._leaderless or name not in receiver.popper.can_withdraw:
            return None
        return subscription

    async def wait_for_pop(self, left_s: float) -> PopSource | None:
        """Long-poll once after an empty pop, or leave the waiting to the next one."""
        sources = await self._sources()
        is_failing = any(self._has_failed(source) for source in sources[1:])
        if is_failing or self._waiting_subscription(sources) is None:
            return await self._wait_once(left_s)
        for source in sources[1:]:
            if source not in self._long_polls or self._long_polls[source].done():
                self._start_long_poll(source, self._config.poll_s)
        return None

    def _has_failed(self, source: PopSource) -> bool:
        poll = self._long_polls.get(source)
        return poll is not None and poll.done() and (poll.cancelled() or bool(poll.exception()))

    def _start_long_poll(self, source: PopSource, wait_s: float) -> None:
        waiting = self._receiver.wait(source, wait_s)
        self._long_polls[source] = start_task(waiting, f"wait {source}")

    async def wait(self, left_s: float) -> PopSource | None:
        """Long-poll every source; return one that has messages, or `None`."""
        if left_s <= 0:
            return await self._poll_now()
        now = asyncio.get_running_loop().time
        deadline = now() + left_s
        for source, poll in list(self._long_polls.items()):
            if poll.done() and (self._has_failed(source) or not poll.result()):
                del self._long_polls[source]  # an earlier call's result is outdated
        while not (ready := await self._wait_once(left_s)):
            if self._is_closed or (left_s := deadline - now() - _PAUSE_S) <= 0:
                break
            await asyncio.sleep(_PAUSE_S)
        return ready

    async def _poll_now(self) -> PopSource | None:
        """Return a source that has messages now, apart from the shared long polls."""
        sources = self._available(await self._sources())

        async def poll(source: PopSource) -> PopSource | None:
            with suppress(DLedgerError):
                return source if await self._receiver.wait(source, 0) else None
            return None

        polls = [start_task(poll(source), f"poll {source}") for source in sources]
        try:
            for response in asyncio.as_completed(polls):  # a broker group may be silent
                if ready := await response:
                    return ready
            return None
        finally:
            for task in polls:
                task.cancel()

    async def _wait_once(self, left_s: float) -> PopSource | None:
        """Wait like `wait`, but only until a long poll ends or the subscriptions change."""
        wait_s = min(left_s, self._config.poll_s)
        for source in await self._sources():
            if source not in self._long_polls:
                self._start_long_poll(source, wait_s)
        long_polls = dict(self._long_polls)
        if not long_polls:  # no subscriptions
            with suppress(TimeoutError):
                async with asyncio.timeout(wait_s):
                    await self._changed.wait()
            return None
        done, _ = await asyncio.wait(
            long_polls.values(), timeout=wait_s, return_when=asyncio.FIRST_COMPLETED
        )
        ready: PopSource | None = None
        has_failed = False
        for source, long_poll in long_polls.items():
            if long_poll not in done:
                continue
            if self._long_polls.get(source) is long_poll:
                del self._long_polls[source]
            if long_poll.cancelled() or long_poll.exception() is not None:
                has_failed = True
            elif long_poll.result():
                ready = source
        if has_failed and ready is None:
            await asyncio.sleep(min(left_s, _PAUSE_S))  # the next pop finds the leader
        return ready

    async def _sources(self, rotation: int = 0) -> list[PopSource]:
        """Return the rotated sources, and then those of the retry topic."""
        topics = self._session.routable(self._receiver.subscriptions)
        sources = await self._receiver.sources(topics, must_exist=True)
        at = rotation % max(1, len(sources))
        return sources[at:] + sources[:at] + await self._retry_sources()

    async def _retry_sources(self) -> list[PopSource]:
        """Return the sources of the retry topic. While it is missing, ask for it only rarely."""
        topic, now_s = self._receiver.retry_topic, asyncio.get_running_loop().time()
        if self._session.routes.route(topic) is None:
            if now_s - self._retry_checked_s < _RETRY_TOPIC_CHECK_S:
                return []
            self._retry_checked_s = now_s
        try:
            return await self._receiver.sources([topic])
        except DLedgerError:
            return []

    def _available(self, sources: list[PopSource]) -> list[PopSource]:
        """Drop the sources whose broker group is still without a leader, unless all are.

        The search for these leaders continues in the background.
        """
        down = {
            name
            for name in self._leaderless.intersection(source.broker_name for source in sources)
            if not self._session.has_leader(name)
        }
        for name in down:
            self._session.seek_leader(name)
        return [source for source in sources if source.broker_name not in down] or sources


def _is_denial(error: DLedgerError) -> bool:
    """Return whether a pop was refused for the client's permissions or its filter."""
    return isinstance(error, PermissionDeniedError) or (
        isinstance(error, BrokerResponseError) and error.code == ResponseCode.ILLEGAL_OPERATION
    )
