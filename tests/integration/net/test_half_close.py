"""Closing a connection before the event loop notices that the peer has disconnected."""

import asyncio
import socket
import ssl
import struct

import pytest

from dledger.codes import RequestCode
from dledger.grpc.http2_frames import PREFACE, FrameType, encode_frame
from dledger.remoting.client import RemotingClient
from dledger.remoting.commands import encode_request
from dledger.remoting.server import RemotingServer
from dledger.tls.acceptor import Acceptor
from tests.support.certificates import Certificates
from tests.support.grpc_peers import EchoService, serving_grpc
from tests.support.ports import HOST
from tests.support.remoting_peers import ScriptedHandler, run
from tests.support.waiting import DEADLINE_S, until

pytestmark = [
    pytest.mark.parametrize("fast_loop", [False, True], ids=["asyncio", "uvloop"]),
    pytest.mark.parametrize("resets", [False, True], ids=["closed", "reset"]),
]


@pytest.fixture(params=["plain", "tls"])
def certificates(request, tmp_path):
    return Certificates(tmp_path) if request.param == "tls" else None


def cut(peer, resets):
    if resets:
        peer.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
    peer.close()


def test_client_closes_after_the_server_disconnects(certificates, resets, fast_loop):
    def accept(listener):
        listener.settimeout(DEADLINE_S)
        peer, _ = listener.accept()
        if certificates is None:
            return peer
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.load_cert_chain(certificates.file())
        return context.wrap_socket(peer, server_side=True)

    async def main():
        client = RemotingClient(tls=certificates and certificates.client)
        with socket.create_server((HOST, 0)) as listener:
            address = f"{HOST}:{listener.getsockname()[1]}"
            peer, connection = await asyncio.gather(
                asyncio.to_thread(accept, listener), client.connect(address, DEADLINE_S)
            )
        cut(peer, resets)
        await client.close()
        await connection.wait_closed()

    run(main, fast_loop=fast_loop)


def test_server_closes_after_the_client_disconnects(certificates, resets, fast_loop):
    def connect(port):
        peer = socket.create_connection((HOST, port), DEADLINE_S)
        if certificates is not None:
            context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
            context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
            peer = context.wrap_socket(peer)
        peer.sendall(encode_request(RequestCode.HEART_BEAT, 1, None, b""))
        return peer

    async def main():
        handler = ScriptedHandler()
        server = RemotingServer(handler, acceptor=certificates and Acceptor(certificates.section()))
        await server.start(HOST, 0)
        peer = await asyncio.to_thread(connect, server.port)
        ((connection, _),) = await until(lambda: handler.requests, "it has asked")
        cut(peer, resets)
        connection.close()
        await until(lambda: handler.lost == [connection], "the handler is told")
        await server.stop(0)

    run(main, fast_loop=fast_loop)


def test_grpc_server_closes_after_the_client_disconnects(resets, fast_loop):
    async def main():
        async with serving_grpc(EchoService()) as server:
            peer = socket.create_connection((HOST, server.port))
            peer.sendall(PREFACE + encode_frame(FrameType.SETTINGS, 0, 0, b""))
            (connection,) = await until(lambda: server.connections, "it is accepted")
            await until(lambda: connection._has_preface, "it is greeted")
            await asyncio.to_thread(peer.recv, 65_536)  # unread bytes would cause a reset
            cut(peer, resets)
            connection.close()
            await until(lambda: not server.connections, "it is forgotten")

    run(main, fast_loop=fast_loop)
