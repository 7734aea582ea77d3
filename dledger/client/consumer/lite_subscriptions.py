"""The subscriptions of a lite consumer, and the requests that keep the broker's copy equal."""

from __future__ import annotations

import asyncio
import datetime
import inspect
import logging
from collections import OrderedDict
from collections.abc import Callable, Iterable, Set
from contextlib import suppress
from typing import Final

from dledger.client.cluster.session import ClientSession
from dledger.client.config import one_of
from dledger.client.leasing.pop_requests import PopSource
from dledger.client.retry import Step, classify_error
from dledger.clock import Clock
from dledger.codes import RequestCode, ResponseCode
from dledger.errors import (
    BrokerResponseError,
    DLedgerError,
    InvalidParameterError,
    RouteNotFoundError,
)
from dledger.lite import ChangeId, check_subscribed_name
from dledger.model import ConsumeFrom
from dledger.remoting.bodies.lite import (
    EXT_EVICTED,
    POLICY_MAX,
    POLICY_MIN,
    Action,
    OffsetOption,
    SubscriptionChange,
    encode_subscription_changes,
)
from dledger.runtime.lifecycle import start_task

logger = logging.getLogger(__name__)

RENEWAL_S: Final = 30.0
_RETRY_S: Final = 1.0  # of the first subscription

Start = ConsumeFrom | str | int | datetime.datetime


class LiteSubscriptions:
    """One client's subscriptions below a parent topic.

    Attributes:
        version: The number of finished requests. A pop notes it before it is sent, which tells
            whether its response can be older than a change.
    """

    def __init__(
        self,
        session: ClientSession,
        group: str,
        topic: str,
        names: Iterable[str] | str,
        on_takeover: Callable[[str], object] | None,
    ) -> None:
        if on_takeover is not None and not callable(on_takeover):
            raise InvalidParameterError(
                f"invalid on_takeover {on_takeover!r:.80}: expected a function that takes a name"
            )
        self.version = 0
        self._session = session
        self._group = group
        self._topic = topic
        self._on_takeover = on_takeover
        self._names = dict.fromkeys(_checked_names(names), 0)  # with the version that added each
        self._changing = asyncio.Lock()
        self._instance = 0
        self._renewed_version = 0
        self._is_active = self._has_subscribed = False
        self._renewal_due = asyncio.Event()
        self._renewal: asyncio.Task[None] | None = None
        self._unreported = OrderedDict[str, None]()
        self._reporting: asyncio.Task[None] | None = None

    @property
    def names(self) -> frozenset[str]:
        """The subscribed names. Any thread may read them."""
        return frozenset(self._names)

    async def start(self, clock: Clock) -> None:
        """Subscribe to the initial names, in an outage only later, and begin to renew."""
        async with self._changing:
            if self._is_active:
                return
            self._instance = clock.wall_ms() + int(clock.monotonic() * 1e9)
            evicted = []
            try:
                evicted = await self._subscribe_initial()
            except DLedgerError as error:
                if not await self._is_outage(error):
                    raise
                text = "cannot subscribe to lite topics yet, will retry: group=%s error=%s"
                logger.warning(text, self._group, error)
            self._is_active = True
            self._drop(evicted)
        self._renewal = start_task(self._renew_periodically())

    async def _subscribe_initial(self) -> list[str]:
        """Take the initial names over, which a renewal would not do."""
        evicted = await self._request("PARTIAL_ADD", self.names)
        self._has_subscribed = True
        return evicted

    async def _is_outage(self, error: DLedgerError) -> bool:
        if not isinstance(error, RouteNotFoundError):
            return classify_error(error).step in (Step.FIND_LEADER, Step.WAIT)
        with suppress(DLedgerError):  # a topic is not listed while its broker group is down
            brokers = (await self._session.cluster_info()).brokers
            if brokers and all(0 in each.addresses for each in brokers.values()):
                return bool(await self._session.missing_groups(brokers))
        return True

    async def close(self, timeout_s: float, caller: asyncio.Task[object] | None) -> None:
        """End the subscriptions. If the broker does not respond in time, they expire there.

        `caller`, the task that closes the consumer, is not cancelled: it may be in `on_takeover`.
        """
        was_active, self._is_active = self._is_active, False
        self._unreported.clear()
        for task in (self._renewal, self._reporting):
            if was_active and task is not None and task is not caller:
                task.cancel()
                await asyncio.wait([task], timeout=timeout_s)
        if was_active:
            with suppress(DLedgerError, TimeoutError):
                async with asyncio.timeout(timeout_s), self._changing:
                    await self._request("COMPLETE_REMOVE", set())

    async def add(self, names: Iterable[str] | str, start: Start | None, last: int | None) -> None:
        """Implement `AsyncLiteConsumer.subscribe`."""
        added, option = _checked_names(names), _offset_option(start, last)
        self._session.check_open()
        async with self._changing:
            try:
                evicted = await self._request("PARTIAL_ADD", added, option)
            except BrokerResponseError as error:
                if error.code != ResponseCode.LITE_SUBSCRIPTION_QUOTA_EXCEEDED:
                    raise
                await self._send_all()  # until then, names that were taken over still count
                evicted = await self._request("PARTIAL_ADD", added, option)
            for name in added:
                self._unreported.pop(name, None)
            self._names.update(dict.fromkeys(added, self.version))
            self._drop(evicted)

    async def remove(self, names: Iterable[str] | str) -> None:
        """Implement `AsyncLiteConsumer.unsubscribe`."""
        removed = _checked_names(names)
        self._session.check_open()
        async with self._changing:
            for name in removed:
                self._names.pop(name, None)
            await self._request("PARTIAL_REMOVE", removed)

    async def renew(self, version: int) -> None:
        """Send all names to the broker, unless that was done after `version`."""
        async with self._changing:
            if self._is_active and not self._has_subscribed:
                self._drop(await self._subscribe_initial())
            elif self._is_active and self._renewed_version <= version:
                await self._send_all()

    async def _send_all(self) -> None:
        """Send all names until none is reported as taken over: one response lists only some."""
        while evicted := await self._request("COMPLETE_ADD", self.names):
            self._drop(evicted)
        self._renewed_version = self.version

    def note_evicted(self, names: Iterable[str], version: int) -> None:
        """Drop the names that a pop, sent at `version`, has reported as taken over."""
        for name in filter(self._names.__contains__, names):
            if self._changing.locked() or self._names[name] > version:
                self._renewal_due.set()  # this client may have taken it back; the broker knows
            else:
                self._drop([name])

    async def source(self) -> PopSource:
        """Return the parent topic and its broker group."""
        route = await self._session.route(self._topic)
        if not (queues := route.subscribe_queues):
            raise RouteNotFoundError(f"topic {self._topic} has no readable queue")
        # A forgotten broker group can return with a former parent of this name, but gets no sends.
        current = next((each for each in queues if each in route.publish_queues), queues[0])
        return PopSource(self._topic, current.broker_name)

    async def _request(
        self, action: Action, names: Set[str], option: OffsetOption | None = None
    ) -> list[str]:
        """Send a change, and return those of its names that another client has taken over."""
        change = SubscriptionChange(
            action=action,
            client_id=self._session.client_id,
            group=self._group,
            topic=self._topic,
            lite_topics=sorted(names),
            offset_option=option,
            id=ChangeId(self._instance, self.version),
        )
        try:
            response = await self._session.call_leader(
                (await self.source()).broker_name,
                RequestCode.LITE_SUBSCRIPTION_CTL,
                {},
                encode_subscription_changes(change),
            )
        finally:
            self.version += 1
        return [name for name in response.ext.get(EXT_EVICTED, "").split(",") if name]

    async def _renew_periodically(self) -> None:
        while True:
            with suppress(TimeoutError):
                async with asyncio.timeout(RENEWAL_S if self._has_subscribed else _RETRY_S):
                    await self._renewal_due.wait()
            self._renewal_due.clear()
            try:
                await self.renew(self.version + 1)  # a renewal in flight may be too early
            except DLedgerError as error:
                logger.log(
                    logging.WARNING if self._has_subscribed else logging.DEBUG,
                    "cannot renew lite subscriptions, will retry: group=%s error=%s",
                    self._group,
                    error,
                )

    def _drop(self, names: Iterable[str]) -> None:
        for name in filter(self._names.__contains__, names):
            del self._names[name]
            logger.info(
                "lite topic taken over by another client: group=%s name=%s", self._group, name
            )
            if self._on_takeover is not None and self._is_active:
                self._unreported[name] = None
                if self._reporting is None or self._reporting.done():
                    self._reporting = start_task(self._report(self._on_takeover))

    async def _report(self, on_takeover: Callable[[str], object]) -> None:
        while self._unreported:
            async with self._changing:  # a change in flight may take the name back
                if not self._unreported:
                    return
                name, _ = self._unreported.popitem(last=False)
            try:
                if inspect.isawaitable(result := on_takeover(name)):
                    await result
            except Exception:
                logger.exception("on_takeover failed: group=%s name=%s", self._group, name)


def _checked_names(names: Iterable[str] | str) -> set[str]:
    if isinstance(names, str | bytes) or not isinstance(names, Iterable):
        return {check_subscribed_name(names)}
    return set(map(check_subscribed_name, names))


def _offset_option(start: Start | None, last: int | None) -> OffsetOption | None:
    if start is not None and last is not None:
        raise InvalidParameterError("pass start or last, not both")
    if start is None:
        return None if last is None else OffsetOption("TAIL_N", _count("last", last))
    if isinstance(start, datetime.datetime):
        if start.tzinfo is None:
            raise InvalidParameterError("start is a naive datetime: it needs a time zone")
        return OffsetOption("TIMESTAMP", max(0, int(start.timestamp() * 1000)))
    if not isinstance(start, (ConsumeFrom, str)):
        return OffsetOption("OFFSET", _count("start", start))
    policy = one_of(ConsumeFrom, start, "start")
    if policy is ConsumeFrom.TIMESTAMP:
        raise InvalidParameterError("to start at a time, pass a datetime as start")
    return OffsetOption("POLICY", POLICY_MIN if policy is ConsumeFrom.EARLIEST else POLICY_MAX)


def _count(name: str, value: int) -> int:
    if type(value) is not int or not 0 <= value < 1 << 62:
        raise InvalidParameterError(f"invalid {name} {value!r}: expected an integer of at least 0")
    return value
