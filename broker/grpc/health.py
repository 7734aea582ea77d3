"""Health checks as orchestrators, balancers and clients of gRPC make them: `grpc.health.v1`.

    no service's name          SERVING as long as the event loop turns, as /live over HTTP
    the messaging service's    SERVING if this replica can be counted on, as /ready

So a group that has lost its majority is not started anew by a liveness probe. Who asks needs no
user: probes cannot sign.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Awaitable, Callable, Mapping
from functools import partial
from typing import Final

from google.protobuf.message import DecodeError

from broker.grpc.reflection import Method, describe
from broker.tasks import Tasks
from dledger.grpc.calls import Call, GrpcError, GrpcStatus, Stream
from dledger.grpc.health_pb2 import HealthCheckRequest, HealthCheckResponse

SERVICE: Final = "grpc.health.v1.Health"
LOOK_S: Final = 1.0  # how often those who watch a service are told of a change
_Status = HealthCheckResponse.ServingStatus
WhyNot = Callable[[], Awaitable[str]]
DESCRIPTION: Final = describe(
    SERVICE,
    [
        Method("Check", HealthCheckRequest, HealthCheckResponse),
        Method("Watch", HealthCheckRequest, HealthCheckResponse, answers_often=True),
    ],
)


class HealthService:
    """Answers health checks."""

    def __init__(self, services: Mapping[str, WhyNot], tasks: Tasks) -> None:
        """Takes what can be asked about.

        Args:
            services: By name, what returns why it cannot be counted on; "" if it can.
            tasks: Owner of the checks under way.
        """
        self._states = {name: _State(name, why_not, tasks) for name, why_not in services.items()}
        self.methods: Mapping[str, Callable[[Call], Stream]] = {
            f"/{SERVICE}/Check": lambda call: _Asking(call, self._check),
            f"/{SERVICE}/Watch": lambda call: _Asking(call, self._watch),
        }

    def _check(self, call: Call, name: str) -> None:
        state = self._states.get(name)
        if state is None:
            raise GrpcError(GrpcStatus.NOT_FOUND, f"there is no service {name[:80]}")
        state.check(call)

    def _watch(self, call: Call, name: str) -> None:
        state = self._states.get(name)
        if state is None:
            call.write(_answer(_Status.SERVICE_UNKNOWN))  # the protocol has the call stay open
        else:
            state.watch(call)


class _State:
    """A service's state: asked once at a time, however many want to know it."""

    def __init__(self, name: str, why_not: WhyNot, tasks: Tasks) -> None:
        self._name = name
        self._why_not = why_not
        self._tasks = tasks
        self._checking: list[Call] = []
        self._watching: dict[Call, _Status] = {}  # and what each was told last
        self._news = asyncio.Event()
        self._is_asking = False

    def check(self, call: Call) -> None:
        """Answers a call."""
        self._checking.append(call)
        self._ask()

    def watch(self, call: Call) -> None:
        """Tells a call the state now, and each other one from now on."""
        self._watching[call] = _Status.UNKNOWN
        call.on_closed = partial(self._leave, call)
        self._ask()

    def _leave(self, call: Call) -> None:
        self._watching.pop(call, None)

    def _ask(self) -> None:
        self._news.set()
        if not self._is_asking:
            self._is_asking = True
            self._tasks.spawn(self._run(), f"grpc-health-{self._name}")

    async def _run(self) -> None:
        while self._checking or self._watching:
            self._news.clear()
            calls, self._checking = self._checking, []
            status = _Status.NOT_SERVING if await self._why_not() else _Status.SERVING
            for call in calls:
                call.reply(_answer(status))
            for call, told in list(self._watching.items()):
                if told != status:
                    self._watching[call] = status
                    call.write(_answer(status))
            if self._watching:
                with contextlib.suppress(TimeoutError):
                    async with asyncio.timeout(LOOK_S):
                        await self._news.wait()
        self._is_asking = False


class _Asking:
    """Takes a call's only request, and hands it on when it is whole."""

    def __init__(self, call: Call, ask: Callable[[Call, str], None]) -> None:
        self._call = call
        self._ask = ask
        self._message: bytes | None = None

    def on_message(self, message: bytes) -> None:
        """Takes the request."""
        if self._message is not None:
            raise GrpcError(GrpcStatus.INVALID_ARGUMENT, f"{self._call.method} takes one message")
        self._message = message

    def on_half_closed(self) -> None:
        """Answers it."""
        if self._message is None:
            raise GrpcError(GrpcStatus.INVALID_ARGUMENT, f"{self._call.method} takes a message")
        try:
            name = HealthCheckRequest.FromString(self._message).service
        except DecodeError as error:
            raise GrpcError(
                GrpcStatus.INVALID_ARGUMENT, f"the request is malformed: {error}"
            ) from error
        self._ask(self._call, name)


def _answer(status: _Status) -> bytes:
    return HealthCheckResponse(status=status).SerializeToString()
