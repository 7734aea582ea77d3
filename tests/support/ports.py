"""Port reservations for servers that a test starts later."""

import os
import socket
import sys
from collections import deque
from itertools import count as numbers

HOST = "127.0.0.1"
# Below the range of `cli.cluster.free_port_base`, which does not hold the ports that it has chosen.
FIRST, END = 10_000, 20_000
CLUSTER_PORTS = 24  # enough for three nameservers and seven replicas
_KEPT = 400  # maximum reservations per process; a test needs far fewer

_held: deque[socket.socket] = deque()
# Concurrent processes start at widely separated ports.
_candidates = (FIRST + (os.getpid() * 997 + step) % (END - FIRST) for step in numbers())


def free_port():
    """Reserve and return a port on which a dledger server can listen later."""
    return free_port_base(1)


def free_ports(count, host=HOST):
    """Reserve and return `count` ports."""
    return [free_port_base(1, host) for _ in range(count)]


def free_port_base(count=CLUSTER_PORTS, host=HOST):
    """Reserve `count` consecutive ports and return the first."""
    while True:
        base = next(_candidates)
        if base + count > END:
            continue
        found = []
        try:
            for port in range(base, base + count):
                found.append(_hold(host, port))
        except OSError:
            for each in found:
                each.close()
            continue
        _held.extend(found)
        for _ in range(count - 1):
            next(_candidates)
        while len(_held) > _KEPT:
            _held.popleft().close()
        return base


def _hold(host, port):
    """Bind a port so that servers (with SO_REUSEADDR) can bind it, but other tests cannot."""
    held = socket.socket(socket.AF_INET6 if ":" in host else socket.AF_INET)
    try:
        held.bind((host, port))
    except OSError:
        held.close()
        raise
    if sys.platform == "linux":
        held.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    else:  # the socket would keep the server out too
        held.close()
    return held
