"""The standard gRPC health service, `grpc.health.v1`.

    empty service name       SERVING while the event loop runs, like HTTP /live
    the messaging service    SERVING if this replica is ready, like HTTP /ready

A liveness probe therefore does not restart a broker group that has lost its quorum. Health checks
need no authentication, because probes cannot sign calls.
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
CHECK_INTERVAL_S: Final = 1.0  # how often a watched service is checked for changes
_Status = HealthCheckResponse.ServingStatus
ReadinessProbe = Callable[[], Awaitable[str]]
DESCRIPTION: Final = describe(
    SERVICE,
    [
        Method("Check", HealthCheckRequest, HealthCheckResponse),
        Method("Watch", HealthCheckRequest, HealthCheckResponse, server_streaming=True),
    ],
)


class HealthService:
    """Handlers for the Check and Watch methods."""

    def __init__(self, services: Mapping[str, ReadinessProbe], tasks: Tasks) -> None:
        """Create the service.

        Args:
            services: A probe for each service name. It returns "" if the service is ready,
                otherwise the reason.
            tasks: Owner of the running probes.
        """
        self._states = {name: _State(name, why_not, tasks) for name, why_not in services.items()}
        self.methods: Mapping[str, Callable[[Call], Stream]] = {
            f"/{SERVICE}/Check": lambda call: _UnaryStream(call, self._check),
            f"/{SERVICE}/Watch": lambda call: _UnaryStream(call, self._watch),
        }

    def _check(self, call: Call, name: str) -> None:
        state = self._states.get(name)
        if state is None:
            raise GrpcError(GrpcStatus.NOT_FOUND, f"unknown service {name[:80]}")
        state.check(call)

    def _watch(self, call: Call, name: str) -> None:
        state = self._states.get(name)
        if state is None:
            call.write(_encode_status(_Status.SERVICE_UNKNOWN))  # the protocol keeps the call open
        else:
            state.watch(call)


class _State:
    """The health status of one service. Concurrent callers share one run of its check."""

    def __init__(self, name: str, why_not: ReadinessProbe, tasks: Tasks) -> None:
        self._name = name
        self._why_not = why_not
        self._tasks = tasks
        self._checking: list[Call] = []
        self._watching: dict[Call, _Status] = {}  # the last status sent to each watcher
        self._wakeup = asyncio.Event()
        self._is_probing = False

    def check(self, call: Call) -> None:
        """Respond to a Check call with the result of the service's next health check."""
        self._checking.append(call)
        self._trigger()

    def watch(self, call: Call) -> None:
        """Send the current status to a call, and then every change."""
        self._watching[call] = _Status.UNKNOWN
        call.on_closed = partial(self._leave, call)
        self._trigger()

    def _leave(self, call: Call) -> None:
        self._watching.pop(call, None)

    def _trigger(self) -> None:
        self._wakeup.set()
        if not self._is_probing:
            self._is_probing = True
            self._tasks.spawn(self._run(), f"grpc-health-{self._name}")

    async def _run(self) -> None:
        while self._checking or self._watching:
            self._wakeup.clear()
            calls, self._checking = self._checking, []
            status = _Status.NOT_SERVING if await self._why_not() else _Status.SERVING
            for call in calls:
                call.reply(_encode_status(status))
            for call, last_status in list(self._watching.items()):
                if last_status != status:
                    self._watching[call] = status
                    call.write(_encode_status(status))
            if self._watching:
                with contextlib.suppress(TimeoutError):
                    async with asyncio.timeout(CHECK_INTERVAL_S):
                        await self._wakeup.wait()
        self._is_probing = False


class _UnaryStream:
    """A stream that dispatches a call's only request once the client has finished sending."""

    def __init__(self, call: Call, trigger: Callable[[Call, str], None]) -> None:
        self._call = call
        self._trigger = trigger
        self._message: bytes | None = None

    def on_message(self, message: bytes) -> None:
        """Store the request until the client has finished sending."""
        if self._message is not None:
            raise GrpcError(
                GrpcStatus.INVALID_ARGUMENT, (f"{self._call.method} expects one message, got more")
            )
        self._message = message

    def on_half_closed(self) -> None:
        """Decode and dispatch the request."""
        if self._message is None:
            raise GrpcError(
                GrpcStatus.INVALID_ARGUMENT, (f"{self._call.method} expects one message, got none")
            )
        try:
            name = HealthCheckRequest.FromString(self._message).service
        except DecodeError as error:
            raise GrpcError(
                GrpcStatus.INVALID_ARGUMENT, f"the request is malformed: {error}"
            ) from error
        self._trigger(self._call, name)


def _encode_status(status: _Status) -> bytes:
    return HealthCheckResponse(status=status).SerializeToString()
