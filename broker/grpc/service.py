"""Answers the calls of 5.x clients: finds the handler, decodes the request, says what went wrong.

Errors travel in the answer, as its `status`: to these clients an error of gRPC itself means that
the way to the server is broken.
"""

from __future__ import annotations

import asyncio
import inspect
import logging
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from typing import Any, Final, NamedTuple, Protocol, TypeVar, cast

import msgspec
from google.protobuf.message import DecodeError, Message

from broker.context import FATAL_ERRORS
from broker.grpc.authorization import Access, CallTouch, user_of
from broker.grpc.clients import ClientTable, GrpcClient
from broker.grpc.remoting_requests import Answer, Done, Request, new_request
from broker.grpc.statuses import CallRefusedError, status_of
from broker.tasks import Tasks
from dledger.access.policies import Need
from dledger.codes import RequestCode, ResponseCode
from dledger.errors import DLedgerError, LeadershipLostError, invariant
from dledger.grpc.calls import Call, GrpcStatus, Stream
from dledger.grpc.codes import Code
from dledger.grpc.definitions_pb2 import Status
from dledger.remoting.commands import Command
from dledger.remoting.server import Connection

logger = logging.getLogger(__name__)

Method = TypeVar("Method", bound=Callable[..., Any])
Handle = Callable[[Connection, Command], None]
# A message's class, called with values of its fields: `status` is one of them in every answer.
Response = Callable[..., Message]

TELEMETRY = "Telemetry"
SEND_MESSAGE = "SendMessage"
# What can be asked again when a leader has gone without an answer: done twice it is the same as
# done once, or the second time is refused. Messages are known by their ids.
_ASKED_AGAIN: Final = frozenset(
    {
        RequestCode.SEND_MESSAGE_V2,
        RequestCode.END_TRANSACTION,
        RequestCode.RECALL_MESSAGE,
        RequestCode.ACK_MESSAGE,
        RequestCode.CHANGE_MESSAGE_INVISIBLETIME,
        RequestCode.BURY_POPPED,
        RequestCode.GET_TOPIC_CONFIG,
        RequestCode.GET_MIN_OFFSET,
        RequestCode.GET_MAX_OFFSET,
        RequestCode.SEARCH_OFFSET_BY_TIMESTAMP,
        RequestCode.QUERY_CONSUMER_OFFSET,
    }
)
_MARK = "_rpc"


def rpc(
    name: str, request: type[Message], response: Response, *, needs: Sequence[CallTouch]
) -> Callable[[Method], Method]:
    """Marks the method of a family that answers a method of the protocol.

    `needs` says what such a call touches, and who may do that.

    It takes the `ServiceCall` and the decoded request. It answers through the call, at once or from
    a callback, or is a coroutine function. It raises a `DLedgerError` to refuse: that becomes the
    status of the answer.
    """

    def mark(method: Method) -> Method:
        setattr(method, _MARK, (name, request, response, tuple(needs)))
        return method

    return mark


class ServiceCall:
    """One call, as its handler sees it.

    Attributes:
        call: What the wire knows of it: deadline, metadata, `on_closed`, unwritten bytes.
        client: Who calls; what the broker knows a connection by.
    """

    __slots__ = ("_access", "_handle", "_response", "call", "client")

    def __init__(
        self,
        call: Call,
        client: GrpcClient,
        response: Response,
        handle: Handle,
        access: Access | None,
    ) -> None:
        self.call = call
        self.client = client
        self._response = response
        self._handle = handle
        self._access = access

    def check(self, *needs: Need) -> None:
        """Lets a call do what it does not hand on as a request.

        Raises:
            PermissionDeniedError: Its user may not.
        """
        if self._access is not None and needs:
            self._access.check(self.client, self.call.method, *needs)

    def reply(self, response: Message) -> None:
        """Answers with one message."""
        self.call.reply(response.SerializeToString())

    def refuse(self, code: Code, text: str) -> None:
        """Answers with nothing but a status."""
        self.reply(self._response(status=Status(code=code, message=text)))

    def fail(self, error: BaseException) -> None:
        """Answers with the status that an error stands for."""
        self.refuse(*status_of(error))

    def write(self, response: Message) -> None:
        """Sends one of several messages; `end` says that it was the last."""
        self.call.write(response.SerializeToString())

    def end(self) -> None:
        """Ends an answer of several messages."""
        self.call.end()

    def ask(
        self, code: RequestCode, fields: msgspec.Struct, body: bytes = b"", *, done: Done
    ) -> Request:
        """Hands the broker a request, as any client may, to be answered here or by the leader.

        Some clients tell their program that a message is lost when its outcome is unknown, or an
        acknowledgement. So whoever leads next is asked once more, where that does no harm.

        Args:
            code: What is asked for.
            fields: The header that its handler reads.
            body: The body.
            done: Gets the answer once, perhaps before this returns; it may be a refusal.

        Returns:
            The request; one that is `answered` needs nothing more.
        """
        if code in _ASKED_AGAIN:
            done = self._once_more(code, fields, body, done)
        return self._hand_on(code, fields, body, done)

    def _once_more(
        self, code: RequestCode, fields: msgspec.Struct, body: bytes, done: Done
    ) -> Done:
        """Returns what takes an answer, and asks again if that says that the outcome is unknown."""

        def first(answer: Answer) -> None:
            if answer.code == ResponseCode.SUCCESS or answer.error.definite or self.call.is_over:
                done(answer)
                return

            def second(later: Answer) -> None:
                # A refusal says nothing about the first time.
                done(later if later.code == ResponseCode.SUCCESS else answer)

            self._hand_on(code, fields, body, second)

        return first

    def _hand_on(
        self, code: RequestCode, fields: msgspec.Struct, body: bytes, done: Done
    ) -> Request:
        request = new_request(code, fields, body, done)
        self._handle(cast("Connection", self.client), request)
        return request

    async def request(self, code: RequestCode, fields: msgspec.Struct, body: bytes = b"") -> Answer:
        """Hands the broker a request, as `ask`, and waits for the answer.

        Raises:
            BrokerResponseError: It was not success.
        """
        answered: asyncio.Future[Answer] = asyncio.get_running_loop().create_future()

        def done(answer: Answer) -> None:
            if not answered.done():  # somebody still waits for it
                answered.set_result(answer)

        self.ask(code, fields, body, done=done)
        answer = await answered
        if answer.code != ResponseCode.SUCCESS:
            raise answer.error
        return answer


Answering = Callable[[ServiceCall, Any], Awaitable[None] | None]


class Telemetry(Protocol):
    """Takes the calls in which clients and the broker speak for as long as both are there."""

    def open(self, call: Call, client: GrpcClient, refusal: DLedgerError | None) -> Stream:
        """Takes such a call before its first message, or says why it is refused."""
        ...


class _Rpc(NamedTuple):
    """How a method is answered."""

    about: Called
    handler: Answering


class GrpcService:
    """The service of the protocol. Satisfies `dledger.grpc.calls.Service`."""

    def __init__(
        self,
        families: Iterable[object],
        telemetry: Telemetry,
        clients: ClientTable,
        access: Access | None,
        *,
        others: Mapping[str, Callable[[Call], Stream]],
        handle: Handle,
        apply_answered: Callable[[], None],
        tasks: Tasks,
        on_fatal: Callable[[BaseException], None],
    ) -> None:
        """Puts the service together.

        Args:
            families: Objects with methods marked by `rpc`.
            telemetry: Takes Telemetry calls.
            clients: Who calls.
            access: Who may; None: everybody.
            others: Methods of other services, by their paths.
            handle: Takes requests of clients of any kind: the dispatcher.
            apply_answered: Applies the sends that were acknowledged but not applied yet.
            tasks: Owner of calls that take a coroutine.
            on_fatal: Ends the process.
        """
        self.streams = frozenset({TELEMETRY, *others})
        self._others = others
        self._telemetry = telemetry
        self._clients = clients
        self._access = access
        self._handle = handle
        self._apply_answered = apply_answered
        self._tasks = tasks
        self._on_fatal = on_fatal
        self._rpcs = _rpcs_of(families)

    def unary(self, call: Call, message: bytes) -> None:
        """Answers a call with one request, now or later."""
        found = self._rpcs.get(call.method)
        if found is None:
            call.end(GrpcStatus.UNIMPLEMENTED, f"there is no method {call.method[:80]}")
            return
        method, handler = found
        try:
            client = self._client_of(call)
            request = method.request.FromString(message)
        except (DecodeError, DLedgerError) as error:
            if isinstance(error, DecodeError):
                error = CallRefusedError(Code.BAD_REQUEST, f"the request is malformed: {error}")
            status = Status(code=status_of(error)[0], message=str(error))
            call.reply(method.response(status=status).SerializeToString())
            return
        service_call = ServiceCall(call, client, method.response, self._handle, self._access)
        try:
            for touch in method.needs:
                service_call.check(*touch.needs(request))
        except DLedgerError as error:
            service_call.fail(error)
            return
        # The same read barrier as in `Dispatcher.handle`: handlers also read the store directly.
        if call.method != SEND_MESSAGE:
            self._apply_answered()
        if method.is_coroutine:
            name = f"grpc-{call.method}-{client.id}"
            self._tasks.spawn(self._run(handler, service_call, request), name)
            return
        try:
            handler(service_call, request)
        except Exception as error:
            self._fail(service_call, error)

    def open_stream(self, call: Call) -> Stream:
        """Takes a Telemetry call, or one to another service."""
        if call.method != TELEMETRY:
            return self._others[call.method](call)
        try:
            return self._telemetry.open(call, self._client_of(call), None)
        except DLedgerError as refusal:
            return self._telemetry.open(call, GrpcClient(0, "", call), refusal)

    def _client_of(self, call: Call) -> GrpcClient:
        access = self._access
        if access is None:
            return self._clients.of(call)
        client = self._clients.of(call, user_of(call.metadata))
        access.admit(client, call)
        return client

    def connection_lost(self, connection: object) -> None:
        """Forgets the clients of a connection."""
        self._clients.connection_lost(connection)

    def leave(self) -> None:
        """Has all clients connect elsewhere: this replica is about to stop."""
        for client in self._clients:
            if client.voice is not None:
                client.voice.leave()

    async def _run(self, handler: Answering, call: ServiceCall, request: Message) -> None:
        try:
            await cast("Awaitable[None]", handler(call, request))
        except asyncio.CancelledError:
            call.fail(LeadershipLostError("the broker stops; the outcome is unknown"))
            raise
        except Exception as error:
            self._fail(call, error)

    def _fail(self, call: ServiceCall, error: Exception) -> None:
        if not isinstance(error, DLedgerError):
            logger.error("call failed: method=%s", call.call.method, exc_info=error)
        call.fail(error)
        if isinstance(error, FATAL_ERRORS):
            self._on_fatal(error)


class Called(NamedTuple):
    """What a method says of itself.

    Attributes:
        attribute: Under which name its family has it.
        name, request, response, needs: As given to `rpc`.
        is_coroutine: Whether it is one.
        about: Its docstring.
    """

    attribute: str
    name: str
    request: type[Message]
    response: Response
    needs: tuple[CallTouch, ...]
    is_coroutine: bool
    about: str


def called(type_: type) -> list[Called]:
    """Returns the methods of a family that answer calls."""
    found = []
    for attribute, method in inspect.getmembers_static(type_, inspect.isfunction):
        if hasattr(method, _MARK):
            name, request, response, needs = getattr(method, _MARK)
            is_coroutine = inspect.iscoroutinefunction(method)
            about = method.__doc__ or ""
            found.append(Called(attribute, name, request, response, needs, is_coroutine, about))
    return found


def _rpcs_of(families: Iterable[object]) -> dict[str, _Rpc]:
    rpcs: dict[str, _Rpc] = {}
    for family in families:
        for method in called(type(family)):
            invariant(method.name not in rpcs, "two methods answer one call", name=method.name)
            rpcs[method.name] = _Rpc(method, getattr(family, method.attribute))
    return rpcs
