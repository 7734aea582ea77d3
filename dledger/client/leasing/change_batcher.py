"""Batching of lease changes: renewals, retries and releases.

The changes of one event loop iteration share a CHANGE_LEASES request. Unlike acknowledgements, they
never wait for earlier requests, because their leases are running out. A change that is alone, or
that the batch has not made, is left to its caller. Its own request then gets the exact error.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping
from enum import Enum, auto
from typing import NamedTuple

from dledger.client.cluster.session import ClientSession
from dledger.client.tasks import TaskSet
from dledger.codes import RequestCode, ResponseCode
from dledger.errors import BrokerResponseError, ClientClosedError, DLedgerError
from dledger.remoting.bodies.pop import (
    CHANGE_REFUSED,
    CHANGE_UNKNOWN,
    CHANGES_MAX,
    LeaseChange,
    decode_change_results,
    encode_lease_changes,
)
from dledger.remoting.headers import to_ext
from dledger.remoting.pop_headers import ChangeLeasesHeader

# Apache RocketMQ with access control can deny a request that it does not know.
_UNSUPPORTED = (ResponseCode.REQUEST_CODE_NOT_SUPPORTED, ResponseCode.NO_PERMISSION)
_PROBE_S = 60.0  # after which a broker group may have been upgraded


class Outcome(Enum):
    """What a batch has done with a lease."""

    CHANGED = auto()
    UNCHANGED = auto()
    UNKNOWN = auto()


class _Waiting(NamedTuple):
    change: LeaseChange
    on_changed: Callable[[int], None]
    outcome: asyncio.Future[Outcome]


class ChangeBatcher:
    """The batches of lease changes of one consumer group. `fields` are added to each request."""

    def __init__(self, session: ClientSession, group: str, fields: Mapping[str, str]) -> None:
        self._session = session
        self._group = group
        self.fields = fields
        self._waiting: dict[tuple[str, str], list[_Waiting]] = {}  # by broker group and topic
        self._unsupported_until_s: dict[str, float] = {}
        self._tasks = TaskSet()

    async def change(
        self, broker_name: str, topic: str, change: LeaseChange, on_changed: Callable[[int], None]
    ) -> Outcome:
        """Try to change a lease together with others.

        `on_changed` receives the new pop time as soon as the response arrives, even if the call has
        been cancelled. Other requests for the message need it to replace their stale handle.

        Raises:
            DLedgerError: The whole request failed; see `ClientSession.call_leader`.
        """
        loop = asyncio.get_running_loop()
        if loop.time() < self._unsupported_until_s.get(broker_name, 0.0):
            return Outcome.UNCHANGED
        waiting = self._waiting.setdefault((broker_name, topic), [])
        if not waiting:
            loop.call_soon(self._send, broker_name, topic)
        waiting.append(_Waiting(change, on_changed, loop.create_future()))
        return await waiting[-1].outcome

    async def wait_until_started(self) -> None:
        """Let the requests of all changes so far begin, without waiting for their responses."""
        await asyncio.sleep(0)  # `_send` runs
        await asyncio.sleep(0)  # so do the tasks that it has started or woken
        await asyncio.sleep(0)  # and the request of a change that is alone

    def _send(self, name: str, topic: str) -> None:
        waiting = [each for each in self._waiting.pop((name, topic)) if not each.outcome.done()]
        if len(waiting) == 1:
            waiting.pop().outcome.set_result(Outcome.UNCHANGED)
        for at in range(0, len(waiting), CHANGES_MAX):
            batch = waiting[at : at + CHANGES_MAX]
            self._tasks.spawn(self._settle(name, topic, batch), "change leases")

    async def _settle(self, name: str, topic: str, batch: list[_Waiting]) -> None:
        failure: DLedgerError = ClientClosedError(
            "the client was closed during the change of a lease", definite=False
        )
        try:
            results = await self._request(name, topic, [each.change for each in batch])
            for each, result in zip(batch, results, strict=True):
                if result > 0:
                    each.on_changed(result)
                    outcome = Outcome.CHANGED
                else:
                    outcome = Outcome.UNCHANGED if result == CHANGE_REFUSED else Outcome.UNKNOWN
                if not each.outcome.done():
                    each.outcome.set_result(outcome)
        except DLedgerError as error:
            failure = error
        finally:
            for each in batch:
                if not each.outcome.done():
                    each.outcome.set_exception(failure)

    async def _request(self, name: str, topic: str, changes: list[LeaseChange]) -> list[int]:
        refused = CHANGE_REFUSED

        def doubt() -> None:
            nonlocal refused
            refused = CHANGE_UNKNOWN  # an earlier attempt may have made the handle stale

        header = ChangeLeasesHeader(consumer_group=self._group, topic=topic)
        try:
            response = await self._session.call_leader(
                name,
                RequestCode.CHANGE_LEASES,
                {**to_ext(header), **self.fields},
                encode_lease_changes(changes),
                on_unknown_outcome=doubt,
            )
        except BrokerResponseError as error:
            if error.code not in _UNSUPPORTED:
                raise
            self._unsupported_until_s[name] = asyncio.get_running_loop().time() + _PROBE_S
            return [refused] * len(changes)
        results = decode_change_results(response.body, len(changes))
        return [refused if result == CHANGE_REFUSED else result for result in results]
