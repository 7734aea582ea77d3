"""Short blocking requests for `up` and `status`, which avoid importing asyncio and the client.

A server that does not respond in time yields `None`, and the caller decides whether that is an
error. A server that refuses the connection or denies the request raises one of `AUTH_ERRORS`.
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
    EXT_CERTIFICATE_DAYS,
    EXT_VERSION,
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
from dledger.remoting.error_responses import response_error
from dledger.tls.config import client_tls
from dledger.tls.contexts import client_context
from dledger.tls.diagnostics import NO_CERTIFICATE_YET, TRANSIENT_CAUSES, explain

AUTH_ERRORS = (NotAdmittedError, NotPermittedError)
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
    """Send a request and return the response, or None if none arrives in time.

    Args:
        address: `host:port`.
        code, ext, body: The request.
        timeout_s: The timeout for connecting and for each read.

    Raises:
        NotAdmittedError: The TLS handshake failed because either side refused a certificate.
    """
    host_port = split_address(address)
    if host_port is None:
        return None
    decoder = FrameDecoder(FRAME_BYTES_MAX)
    try:
        with _connect(host_port, timeout_s) as connection:
            connection.sendall(encode_request(code, 1, _signed(ext, body), body))
            while (frame := decoder.next_frame()) is None:
                data = connection.recv(_READ_BYTES)
                if not data:
                    return None
                decoder.receive_data(data)
            return decode_command(frame)
    except ssl.SSLError as error:
        failure = explain(error, host_port[0])
        if failure.cause in TRANSIENT_CAUSES:
            return None
        raise NotAdmittedError(f"cannot connect to {address}: it {failure}") from error
    except OSError, ValueError, OverflowError, DLedgerError:
        return None


def _signed(ext: Mapping[str, object] | None, body: bytes) -> Mapping[str, object] | None:
    """Return a request's fields, signed with the credentials from the environment, if any."""
    credentials = client_credentials()
    if credentials is None:
        return ext
    fields: dict[str, object] = _json.decode(signed(encode_ext(ext), body, credentials()))
    return fields


def _connect(host_port: tuple[str, int], timeout_s: float) -> socket.socket:
    """Connect with TLS or in plain text, according to `DLEDGER_TLS`."""
    connection = _open(*host_port, timeout_s)
    tls = client_tls()
    if tls is None:
        return connection
    try:
        return client_context(tls).wrap_socket(connection, server_hostname=host_port[0])
    except ssl.SSLError as error:
        connection.close()
        if not tls.plain_too or explain(error, host_port[0]).cause not in NO_CERTIFICATE_YET:
            raise
        return _open(*host_port, timeout_s)
    except BaseException:
        connection.close()
        raise


def _open(host: str, port: int, timeout_s: float) -> socket.socket:
    if numeric_address(host) is not None:
        return socket.create_connection((host, port), timeout=timeout_s)
    from dledger.net.dns import NAMES  # imports asyncio, which is slow

    *first, last = NAMES.find_blocking(host)
    for address in first:
        with contextlib.suppress(OSError):
            return socket.create_connection((address, port), timeout=timeout_s)
    return socket.create_connection((last, port), timeout=timeout_s)


def broker_runtime(address: str, *, timeout_s: float = 1.0) -> dict[str, str] | None:
    """Return a replica's runtime information: `replicaId`, `raftRole`, `raftTerm`, ..."""
    response = call(address, RequestCode.GET_BROKER_RUNTIME_INFO, timeout_s=timeout_s)
    content = _content(response, address)
    table = content.get("table") if content else None
    if not isinstance(table, dict):
        return None
    return {str(name): str(value) for name, value in table.items()}


def member_addresses(table: Mapping[str, str]) -> dict[str, str]:
    """Return the member addresses by replica ID from a replica's runtime information."""
    parts = table.get("raftMembers", "").split(";")
    return dict(part.partition("=")[::2] for part in parts if "=" in part)


def try_broker_runtime(
    address: str, *, timeout_s: float = 1.0
) -> tuple[dict[str, str] | None, str]:
    """Return a replica's runtime information or None, and the reason if access was denied."""
    try:
        return broker_runtime(address, timeout_s=timeout_s), ""
    except AUTH_ERRORS as error:
        return None, reason(error)


def cluster_addresses(
    nameserver: str, *, timeout_s: float = 1.0
) -> dict[str, dict[int, str]] | None:
    """Return a nameserver's broker addresses, by broker group and broker ID."""
    response = call(nameserver, RequestCode.GET_BROKER_CLUSTER_INFO, timeout_s=timeout_s)
    content = _content(response, nameserver)
    table = content.get("brokerAddrTable") if content else None
    if not isinstance(table, dict):
        return None
    found: dict[str, dict[int, str]] = {}
    for name, data in table.items():
        addresses = data.get("brokerAddrs") if isinstance(data, dict) else None
        if isinstance(addresses, dict):
            found[str(name)] = {int(key): str(value) for key, value in addresses.items()}
    return found


def nameserver_responds(nameserver: str, *, timeout_s: float = 1.0) -> bool:
    """Return whether a nameserver lists its brokers, or is too busy or early to do so."""
    response = call(nameserver, RequestCode.GET_BROKER_CLUSTER_INFO, timeout_s=timeout_s)
    if response is not None and response.code == ResponseCode.SYSTEM_BUSY:
        return True
    return "brokerAddrTable" in (_content(response, nameserver) or {})


def nameserver_certificate_days(nameserver: str, *, timeout_s: float = 1.0) -> str:
    """Return the days until a nameserver's certificate or CA expires, or "" if it reports none."""
    code = RequestCode.GET_BROKER_CLUSTER_INFO
    response = call(nameserver, code, {EXT_VERSION: "?"}, timeout_s=timeout_s)
    return response.ext.get(EXT_CERTIFICATE_DAYS, "") if response else ""


def remembered_groups(nameserver: str, *, timeout_s: float = 1.0) -> set[str]:
    """Return all broker groups that have registered with a nameserver, even if now down."""
    ext = {"namespace": BROKER_GROUPS_NAMESPACE}
    response = call(nameserver, RequestCode.GET_KVLIST_BY_NAMESPACE, ext, timeout_s=timeout_s)
    content = _content(response, nameserver)
    table = content.get("table") if content else None
    return set(table) if isinstance(table, dict) else set()


def settings(address: str, *, timeout_s: float = 3.0) -> dict[str, str] | None:
    """Return a replica's effective settings as text, or None if it does not respond.

    Raises:
        NotPermittedError: The user may not read the settings.
    """
    response = call(address, RequestCode.GET_BROKER_CONFIG, timeout_s=timeout_s)
    check_allowed(response, address)
    if response is None or response.code != ResponseCode.SUCCESS:
        return None
    return read_settings(response.body)


def read_settings(body: bytes | memoryview) -> dict[str, str]:
    """Parse the body of a GET_BROKER_CONFIG response."""
    return dict(line.partition("=")[::2] for line in bytes(body).decode().splitlines())


def check_allowed(response: Command | None, address: str) -> None:
    """Raise if a response is NO_PERMISSION.

    Raises:
        NotPermittedError: The user lacks a permission. The message names it.
    """
    if response is not None and response.code == ResponseCode.NO_PERMISSION:
        raise response_error(response, address)


def reason(error: DLedgerError) -> str:
    """Return a readable reason for an authentication or authorization error."""
    return error.remark if isinstance(error, NotPermittedError) else str(error)


def _content(response: Command | None, address: str) -> dict[str, Any] | None:
    check_allowed(response, address)
    if response is None or response.code != ResponseCode.SUCCESS:
        return None
    try:
        content = _json.decode(response.body)
    except msgspec.DecodeError:
        return None
    return content if isinstance(content, dict) else None
