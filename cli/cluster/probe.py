"""Short blocking questions to servers, for `up` and `status`: no loop, no client, quick to import.

A server that does not answer in time simply yields `None`: whether that is bad is for the caller
to say. One that does not let us in, or refuses to tell, has answered: that is an error, one of
`UNWELCOME`.
"""

from __future__ import annotations

import contextlib
import socket
import ssl
from collections.abc import Mapping
from typing import Any

import msgspec

from dledger.client.credentials import client_credentials
from dledger.codes import (
    BROKER_GROUPS_NAMESPACE,
    FRAME_BYTES_MAX,
    RequestCode,
    ResponseCode,
)
from dledger.errors import DLedgerError, NotAdmittedError, NotPermittedError
from dledger.net.addresses import numeric_address, split_address
from dledger.remoting.authentication import signed
from dledger.remoting.commands import (
    Command,
    FrameDecoder,
    decode_command,
    encode_ext,
    encode_request,
)
from dledger.remoting.errors import response_error
from dledger.tls.config import client_tls
from dledger.tls.contexts import client_context
from dledger.tls.diagnostics import NO_CERTIFICATE_YET, PASSING, explain

UNWELCOME = (NotAdmittedError, NotPermittedError)
_READ_BYTES = 64 * 1024
_json = msgspec.json.Decoder()


def call(
    address: str,
    code: int,
    ext: Mapping[str, object] | None = None,
    *,
    body: bytes = b"",
    timeout_s: float = 1.0,
) -> Command | None:
    """Returns a server's answer, or `None` if there is none in time.

    Args:
        address: `host:port`.
        code, ext, body: The request.
        timeout_s: For connecting and for each read.

    Raises:
        NotAdmittedError: There is no TLS with it, for one certificate or the other.
    """
    place = split_address(address)
    if place is None:
        return None
    decoder = FrameDecoder(FRAME_BYTES_MAX)
    try:
        with _connect(place, timeout_s) as connection:
            connection.sendall(encode_request(code, 1, _signed(ext, body), body))
            while (frame := decoder.next_frame()) is None:
                data = connection.recv(_READ_BYTES)
                if not data:
                    return None
                decoder.receive_data(data)
            return decode_command(frame)
    except ssl.SSLError as error:
        failure = explain(error, place[0])
        if failure.cause in PASSING:
            return None
        raise NotAdmittedError(f"cannot connect to {address}: it {failure}") from error
    except (OSError, ValueError, OverflowError, DLedgerError):
        return None


def _signed(ext: Mapping[str, object] | None, body: bytes) -> Mapping[str, object] | None:
    """Returns a request's fields with the signature of the user whom the environment names."""
    credentials = client_credentials()
    if credentials is None:
        return ext
    fields: dict[str, object] = _json.decode(signed(encode_ext(ext), body, credentials()))
    return fields


def _connect(place: tuple[str, int], timeout_s: float) -> socket.socket:
    """Connects as the environment says: privately (`DLEDGER_TLS`), or in plain text."""
    connection = _open(*place, timeout_s)
    tls = client_tls()
    if tls is None:
        return connection
    try:
        return client_context(tls).wrap_socket(connection, server_hostname=place[0])
    except ssl.SSLError as error:
        connection.close()
        if not tls.plain_too or explain(error, place[0]).cause not in NO_CERTIFICATE_YET:
            raise
        return _open(*place, timeout_s)
    except BaseException:
        connection.close()
        raise


def _open(host: str, port: int, timeout_s: float) -> socket.socket:
    if numeric_address(host) is not None:
        return socket.create_connection((host, port), timeout=timeout_s)
    from dledger.net.dns import NAMES  # with asyncio, which takes its time to import

    *first, last = NAMES.find_blocking(host)
    for address in first:
        with contextlib.suppress(OSError):
            return socket.create_connection((address, port), timeout=timeout_s)
    return socket.create_connection((last, port), timeout=timeout_s)


def broker_runtime(address: str, *, timeout_s: float = 1.0) -> dict[str, str] | None:
    """Returns what a broker replica says about itself: `replicaId`, `raftRole`, `raftTerm`, ..."""
    answer = call(address, RequestCode.GET_BROKER_RUNTIME_INFO, timeout_s=timeout_s)
    content = _content(answer, address)
    table = content.get("table") if content else None
    if not isinstance(table, dict):
        return None
    return {str(name): str(value) for name, value in table.items()}


def member_addresses(table: Mapping[str, str]) -> dict[str, str]:
    """Returns the addresses of a group's members by id, from a replica's runtime information."""
    parts = table.get("raftMembers", "").split(";")
    return dict(part.partition("=")[::2] for part in parts if "=" in part)


def look_at(address: str, *, timeout_s: float = 1.0) -> tuple[dict[str, str] | None, str]:
    """Returns what a replica says about itself, or None and why it did not let us look, if so."""
    try:
        return broker_runtime(address, timeout_s=timeout_s), ""
    except UNWELCOME as error:
        return None, reason(error)


def cluster_addresses(
    nameserver: str, *, timeout_s: float = 1.0
) -> dict[str, dict[int, str]] | None:
    """Returns broker addresses by broker name and id, as a nameserver knows them."""
    answer = call(nameserver, RequestCode.GET_BROKER_CLUSTER_INFO, timeout_s=timeout_s)
    content = _content(answer, nameserver)
    table = content.get("brokerAddrTable") if content else None
    if not isinstance(table, dict):
        return None
    found: dict[str, dict[int, str]] = {}
    for name, data in table.items():
        addresses = data.get("brokerAddrs") if isinstance(data, dict) else None
        if isinstance(addresses, dict):
            found[str(name)] = {int(key): str(value) for key, value in addresses.items()}
    return found


def remembered_groups(nameserver: str, *, timeout_s: float = 1.0) -> set[str]:
    """Returns the broker groups that ever registered with a nameserver, as far as it knows."""
    ext = {"namespace": BROKER_GROUPS_NAMESPACE}
    answer = call(nameserver, RequestCode.GET_KVLIST_BY_NAMESPACE, ext, timeout_s=timeout_s)
    content = _content(answer, nameserver)
    table = content.get("table") if content else None
    return set(table) if isinstance(table, dict) else set()


def settings(address: str, *, timeout_s: float = 3.0) -> dict[str, str] | None:
    """Returns the settings that hold on a replica, as texts; None if it does not answer.

    Raises:
        NotPermittedError: The user may not see them.
    """
    answer = call(address, RequestCode.GET_BROKER_CONFIG, timeout_s=timeout_s)
    check_allowed(answer, address)
    if answer is None or answer.code != ResponseCode.SUCCESS:
        return None
    return read_settings(answer.body)


def read_settings(body: bytes | memoryview) -> dict[str, str]:
    """Returns the texts in the answer to GET_BROKER_CONFIG."""
    return dict(line.partition("=")[::2] for line in bytes(body).decode().splitlines())


def check_allowed(answer: Command | None, address: str) -> None:
    """Raises if a server has refused to tell.

    Raises:
        NotPermittedError: The user lacks a right; the text names it.
    """
    if answer is not None and answer.code == ResponseCode.NO_PERMISSION:
        raise response_error(answer, address)


def reason(error: DLedgerError) -> str:
    """Returns why a server did not let us look, for people."""
    return error.remark if isinstance(error, NotPermittedError) else str(error)


def _content(answer: Command | None, address: str) -> dict[str, Any] | None:
    check_allowed(answer, address)
    if answer is None or answer.code != ResponseCode.SUCCESS:
        return None
    try:
        content = _json.decode(answer.body)
    except msgspec.DecodeError:
        return None
    return content if isinstance(content, dict) else None
