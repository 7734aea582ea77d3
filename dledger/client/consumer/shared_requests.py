"""Batching of the ack-and-sends that a consumer starts in one loop iteration.

Only first attempts share a request, and each gets a response of its own. Retries, deadlines and the
outcome therefore remain those of the single call. The calls of a request have the same topics, so
the broker waits for the same things for all of them. It declines a call that would wait for more,
and that call is then sent alone.
"""

from __future__ import annotations

import asyncio
import copy
import math
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Final, NamedTuple

import msgspec

from dledger.client.cluster.session import ClientSession
from dledger.codes import RequestCode, ResponseCode
from dledger.remoting.bodies.dedup import SHARED_CALLS_MAX, SharedCalls, SharedResponses
from dledger.remoting.bodies.migration import decode_body, encode_body
from dledger.remoting.commands import Command, Ext
from dledger.runtime.lifecycle import start_task

SHARED_BYTES_MAX: Final = 256 * 1024
_UNSUPPORTED_S: Final = 60.0  # then the broker may have been upgraded


class _Key(NamedTuple):
    """What the calls of one request have in common."""

    broker_name: str
    address: str
    code: RequestCode
    ext: Ext
    topics: frozenset[str]


@dataclass(slots=True)
class _Batch:
    """The calls of one request. The future of a declined call gets None."""

    key: _Key
    timeout_s: float
    bodies: dict[asyncio.Future[Command | None], bytes] = field(default_factory=dict)
    size_bytes: int = 0
    task: asyncio.Task[None] = field(init=False)

    def takes(self, key: _Key, body: bytes, timeout_s: float) -> bool:
        """Return whether a call may be added."""
        return (
            key == self.key
            and key.code is RequestCode.ACK_AND_SEND  # the others wait for other broker groups
            and 0 < len(self.bodies) < SHARED_CALLS_MAX
            and self.size_bytes + len(body) <= SHARED_BYTES_MAX
            and math.isclose(timeout_s, self.timeout_s, rel_tol=0.01)
        )


class SharedRequests:
    """The ack-and-send requests of one consumer."""

    def __init__(self, session: ClientSession) -> None:
        self._session = session
        # The newest unsent batch by broker group and topic. Joining an older one would reorder.
        self._newest: dict[tuple[str, str], _Batch] = {}
        self._unsupported_until_s: dict[str, float] = {}  # by broker group

    async def request(
        self,
        topics: frozenset[str],
        broker_name: str,
        address: str,
        code: RequestCode,
        ext: Ext,
        body: bytes,
        *,
        timeout_s: float,
    ) -> Command:
        """Act like `ClientSession.request_leader`, for a call with outputs for `topics`."""
        loop = asyncio.get_running_loop()
        began_s = loop.time()
        if began_s >= self._unsupported_until_s.get(broker_name, -math.inf):
            batch = self._batch(_Key(broker_name, address, code, ext, topics), body, timeout_s)
            future: asyncio.Future[Command | None] = loop.create_future()
            batch.bodies[future] = body
            batch.size_bytes += len(body)
            try:
                if (response := await future) is not None:
                    return response
            finally:
                del batch.bodies[future]
                if not batch.bodies:
                    batch.task.cancel()
            timeout_s = max(0.001, timeout_s - (loop.time() - began_s))
        return await self._session.request_leader(
            broker_name, address, code, ext, body, timeout_s=timeout_s
        )

    def _batch(self, key: _Key, body: bytes, timeout_s: float) -> _Batch:
        """Return the batch for a call. A new one is sent in the next loop iteration."""
        places = [(key.broker_name, topic) for topic in key.topics or ("",)]
        batch, *others = map(self._newest.get, places)
        if batch and all(each is batch for each in others) and batch.takes(key, body, timeout_s):
            return batch
        batch = _Batch(key, timeout_s)
        self._newest.update(dict.fromkeys(places, batch))
        batch.task = start_task(self._send(batch), "ack-and-send")
        return batch

    async def _send(self, batch: _Batch) -> None:
        if not batch.bodies:  # an eager task factory has started it before the first call was added
            await asyncio.sleep(0)
        self._newest.clear()
        calls = {future: body for future, body in batch.bodies.items() if not future.cancelled()}
        try:
            responses = await self._exchange(batch, list(calls.values())) if calls else ()
            for future, response in zip(calls, responses, strict=True):
                if not future.done():
                    future.set_result(response)
        except Exception as error:
            for future in calls:
                if not future.done():  # each call adjusts `definite`
                    future.set_exception(copy.copy(error) if len(calls) > 1 else error)
        finally:
            for future in calls:
                future.cancel()  # no effect unless this task was cancelled

    async def _exchange(self, batch: _Batch, bodies: list[bytes]) -> Sequence[Command | None]:
        """Send a request, and return the response for each of its calls."""
        name, address, code, ext, _ = batch.key
        request = self._session.request_leader
        if len(bodies) == 1:
            return [await request(name, address, code, ext, bodies[0], timeout_s=batch.timeout_s)]
        code, body = (
            RequestCode.BATCH_ACK_AND_SEND,
            encode_body(SharedCalls([*map(msgspec.Raw, bodies)])),
        )
        response = await request(name, address, code, ext, body, timeout_s=batch.timeout_s)
        if response.code == ResponseCode.REQUEST_CODE_NOT_SUPPORTED:
            self._unsupported_until_s[name] = asyncio.get_running_loop().time() + _UNSUPPORTED_S
            return [None] * len(bodies)
        if response.code != ResponseCode.SUCCESS:
            return [response] * len(bodies)
        return [
            None
            if each is None
            else Command(each.code, 0, remark=each.remark, body=each.body, ext_cache=each.ext)
            for each in decode_body(response.body, SharedResponses).responses
        ]
