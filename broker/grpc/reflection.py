"""Server reflection for tools such as grpcurl: `grpc.reflection.v1` and `v1alpha`.

Service descriptors are built from the generated message classes. Those classes use a dledger
protobuf package, so that they can be loaded alongside an official client's. The descriptors rename
them to the package that clients know.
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
    """The signature of a gRPC method.

    Attributes:
        name: The method name without the service name.
        request, response: The message classes.
        client_streaming, server_streaming: Whether a call may have several requests or responses.
    """

    name: str
    request: type[Message]
    response: type[Message]
    client_streaming: bool = False
    server_streaming: bool = False


def describe(service: str, methods: Iterable[Method]) -> FileDescriptorProto:
    """Return a file descriptor that defines a service and its messages.

    Args:
        service: The fully qualified service name.
        methods: At least one method. All messages must come from one proto file.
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
            client_streaming=method.client_streaming,
            server_streaming=method.server_streaming,
        )
    return file


def symbols_of(file: FileDescriptorProto) -> Iterator[str]:
    """Yield the fully qualified symbols that a file descriptor defines."""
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
    """Handler for ServerReflectionInfo."""

    def __init__(
        self, files: Iterable[FileDescriptorProto], admit: Callable[[Call], object]
    ) -> None:
        """Create the service.

        Args:
            files: One protobuf file descriptor for each service that reflection describes.
            admit: Authenticates a call; raises `DLedgerError` on failure.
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

    def respond(self, request: ServerReflectionRequest) -> ServerReflectionResponse:
        """Return the response to one reflection request."""
        response = ServerReflectionResponse(valid_host=request.host, original_request=request)
        match request.WhichOneof("message_request"):
            case "list_services":
                services = [ServiceResponse(name=name) for name in sorted(self._services)]
                response.list_services_response.CopyFrom(ListServiceResponse(service=services))
                return response
            case "file_by_filename":
                wanted, found = request.file_by_filename, self._by_name
            case "file_containing_symbol":
                wanted, found = request.file_containing_symbol, self._by_symbol
            case "all_extension_numbers_of_type":  # no message has extensions
                wanted, found = request.all_extension_numbers_of_type, self._by_symbol
                if wanted in found:
                    none = ExtensionNumberResponse(base_type_name=wanted)
                    response.all_extension_numbers_response.CopyFrom(none)
                    return response
            case _:
                wanted, found = request.file_containing_extension.containing_type, {}
        if wanted in found:
            file = FileDescriptorResponse(file_descriptor_proto=[found[wanted]])
            response.file_descriptor_response.CopyFrom(file)
        else:
            text = f"unknown file or symbol {wanted[:200]}"
            error = ErrorResponse(error_code=GrpcStatus.NOT_FOUND, error_message=text)
            response.error_response.CopyFrom(error)
        return response

    def _open(self, call: Call) -> Stream:
        try:
            self._admit(call)
        except DLedgerError as error:
            raise GrpcError(GrpcStatus.UNAUTHENTICATED, str(error)) from error
        return _ReflectionStream(call, self.respond)


class _ReflectionStream:
    """The request stream of one reflection call."""

    def __init__(
        self, call: Call, respond: Callable[[ServerReflectionRequest], ServerReflectionResponse]
    ) -> None:
        self._call = call
        self._respond = respond

    def on_message(self, message: bytes) -> None:
        """Respond to one request."""
        try:
            request = ServerReflectionRequest.FromString(message)
        except DecodeError as error:
            raise GrpcError(
                GrpcStatus.INVALID_ARGUMENT, f"the request is malformed: {error}"
            ) from error
        self._call.write(self._respond(request).SerializeToString())

    def on_half_closed(self) -> None:
        """End the call after the client's last request."""
        self._call.end()
