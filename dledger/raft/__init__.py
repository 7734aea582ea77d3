"""The replicated log: Raft consensus, built on pysyncobj."""

import _socket
import socket

from dledger.raft.config import RaftConfig
from dledger.raft.node import RaftNode
from dledger.raft.transport import TcpTransport, TransportConfig

__all__ = ["RaftConfig", "RaftNode", "TcpTransport", "TransportConfig"]

# Importing pysyncobj 0.3.17 replaces these functions with broken ones: `inet_ntop` everywhere, and
# `inet_pton` on Windows (`pysyncobj/win_inet_pton.py`). Restore the originals.
socket.inet_ntop, socket.inet_pton = _socket.inet_ntop, _socket.inet_pton
