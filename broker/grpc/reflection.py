"""Tells tools such as grpcurl what is served here: `grpc.reflection.v1`, and its older name.

What services and their messages look like to tools, made from the classes that serve them. Pure.

Those classes have a package of our own, so that they can be loaded beside an official client's.
Here they get the names that clients know them by.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Final, NamedTuple

from google.protobuf.descriptor_pb2 import DescriptorProto, FileDescriptorProto
from google.protobuf.message import DecodeError, Message

from dledger.errors import DLedgerError
from dledger.grpc.calls import Call, GrpcError, GrpcStatus, Stream
from dledger.grpc.reflection_pb2 import (
    ErrorResponse,
    ExtensionNumberResponse,
    FileDescriptorResponse,
    ListServiceResponse,
    ServerReflectionRequest,
    ServerReflectionResponse,
    ServiceResponse,
)


class Method(NamedTuple):
    """A method of a service.

    Attributes:
        name: Without the service's.
        request, response: Classes of what is sent both ways.
        asks_often, answers_often: Whether there may be several of them in one call.
    """

    name: str
    request: type[Message]
    response: type[Message]
    asks_often: bool = False
    answers_often: bool = False


def describe(service: str, methods: Iterable[Method]) -> FileDescriptorProto:
    """Returns a file that defines a service and all that it needs.

    Args:
        service: Its full name.
        methods: At least one; all their messages are of one file.
    """
    methods = list(methods)
    package, _, name = service.rpartition(".")
    source = methods[0].request.DESCRIPTOR.file
    file = FileDescriptorProto()
    source.CopyToProto(file)
    file.name = f"{service.replace('.', '/')}.proto"
    file.package = package

    def renamed(full_name: str) -> str:
        return f".{package}.{full_name.removeprefix('.').removeprefix(source.package + '.')}"

    for message in _all_of(file.message_type):
        for field in message.field:
            if field.type_name:
                field.type_name = renamed(field.type_name)
    described = file.service.add(name=name)
    for method in methods:
        described.method.add(
            name=method.name,
            input_type=renamed(method.request.DESCRIPTOR.full_name),
            output_type=renamed(method.response.DESCRIPTOR.full_name),
            client_streaming=method.asks_often,
            server_streaming=method.answers_often,
        )
    return file


def symbols_of(file: FileDescriptorProto) -> Iterator[str]:
    """Yields the full names of all that a file defines and somebody may look for."""
    for service in file.service:
        name = f"{file.package}.{service.name}"
        yield name
        yield from (f"{name}.{method.name}" for method in service.method)
    yield from _names_of(file.package, file.message_type)


def _names_of(scope: str, messages: Iterable[DescriptorProto]) -> Iterator[str]:
    for message in messages:
        name = f"{scope}.{message.name}"
        yield name
        yield from (f"{name}.{field.name}" for field in message.field)
        yield from (f"{name}.{each.name}" for each in message.enum_type)
        yield from _names_of(name, message.nested_type)


def _all_of(messages: Iterable[DescriptorProto]) -> Iterator[DescriptorProto]:
    for message in messages:
        yield message
        yield from _all_of(message.nested_type)


NAMES: Final = (
    "grpc.reflection.v1.ServerReflection",
    "grpc.reflection.v1alpha.ServerReflection",
)
_INFO: Final = "ServerReflectionInfo"


class ReflectionService:
    """Answers from the services' descriptions."""

    def __init__(
        self, files: Iterable[FileDescriptorProto], admit: Callable[[Call], object]
    ) -> None:
        """Takes what is served beside this.

        Args:
            files: A service each.
            admit: Raises a `DLedgerError` if the sender of a call may not call anything here.
        """
        info = Method(_INFO, ServerReflectionRequest, ServerReflectionResponse, True, True)
        described = [*files, *(describe(name, [info]) for name in NAMES)]
        self._admit = admit
        self._services = [f"{file.package}.{file.service[0].name}" for file in described]
        self._by_name = {file.name: file.SerializeToString() for file in described}
        self._by_symbol = {
            symbol: self._by_name[file.name] for file in described for symbol in symbols_of(file)
        }
        self.methods: Mapping[str, Callable[[Call], Stream]] = {
            f"/{name}/{_INFO}": self._open for name in NAMES
        }

    def answer(self, request: ServerReflectionRequest) -> ServerReflectionResponse:
        """Returns the answer to one question."""
        answer = ServerReflectionResponse(valid_host=request.host, original_request=request)
        match request.WhichOneof("message_request"):
            case "list_services":
                services = [ServiceResponse(name=name) for name in sorted(self._services)]
                answer.list_services_response.CopyFrom(ListServiceResponse(service=services))
                return answer
            case "file_by_filename":
                wanted, found = request.file_by_filename, self._by_name
            case "file_containing_symbol":
                wanted, found = request.file_containing_symbol, self._by_symbol
            case "all_extension_numbers_of_type":  # nothing here has extensions
                wanted, found = request.all_extension_numbers_of_type, self._by_symbol
                if wanted in found:
                    none = ExtensionNumberResponse(base_type_name=wanted)
                    answer.all_extension_numbers_response.CopyFrom(none)
                    return answer
            case _:
                wanted, found = request.file_containing_extension.containing_type, {}
        if wanted in found:
            file = FileDescriptorResponse(file_descriptor_proto=[found[wanted]])
            answer.file_descriptor_response.CopyFrom(file)
        else:
            text = f"there is no {wanted[:200]}"
            error = ErrorResponse(error_code=GrpcStatus.NOT_FOUND, error_message=text)
            answer.error_response.CopyFrom(error)
        return answer

    def _open(self, call: Call) -> Stream:
        try:
            self._admit(call)
        except DLedgerError as error:
            raise GrpcError(GrpcStatus.UNAUTHENTICATED, str(error)) from error
        return _Questions(call, self.answer)


class _Questions:
    """One tool's questions."""

    def __init__(
        self, call: Call, answer: Callable[[ServerReflectionRequest], ServerReflectionResponse]
    ) -> None:
        self._call = call
        self._answer = answer

    def on_message(self, message: bytes) -> None:
        """Answers a question."""
        try:
            request = ServerReflectionRequest.FromString(message)
        except DecodeError as error:
            raise GrpcError(
                GrpcStatus.INVALID_ARGUMENT, f"a malformed question: {error}"
            ) from error
        self._call.write(self._answer(request).SerializeToString())

    def on_half_closed(self) -> None:
        """Ends the call: the tool knows enough."""
        self._call.end()
