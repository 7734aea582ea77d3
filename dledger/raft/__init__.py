"""The replicated log: Raft consensus, built on pysyncobj."""

import _socket
import socket

from dledger.raft.config import RaftConfig
from dledger.raft.node import RaftNode
from dledger.raft.transport import TcpTransport, TransportConfig

__all__ = ["RaftConfig", "RaftNode", "TcpTransport", "TransportConfig"]

# Importing pysyncobj 0.3.17 replaces `socket.inet_ntop` on every platform with a Windows-only
# version (last line of `pysyncobj/win_inet_pton.py`). Restore the original.
socket.inet_ntop = _socket.inet_ntop
