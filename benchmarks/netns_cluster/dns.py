"""Minimal DNS server with one IPv4 address per name: `dns.py ADDRESS NAMES.json`.

The file is reread for each query, so addresses can change. SIGSTOP simulates an unresponsive
server.
"""

from __future__ import annotations

import json
import socket
import struct
import sys
from pathlib import Path

PORT = 53
_HEADER = struct.Struct(">HHHHHH")
_A, _IN = 1, 1
_ANSWER, _NO_NAME = 0x8580, 0x8583  # flags: authoritative, recursion desired and available
_NAME_AT_12 = b"\xc0\x0c"


def build_response(query: bytes, names: dict[str, str]) -> bytes:
    """Return the response to a query with one question."""
    number = _HEADER.unpack_from(query)[0]
    labels, at = [], _HEADER.size
    while length := query[at]:
        labels.append(query[at + 1 : at + 1 + length].decode("ascii"))
        at += 1 + length
    kind = struct.unpack_from(">H", query, at + 1)[0]
    question_section = query[_HEADER.size : at + 5]
    address = names.get(".".join(labels).lower())
    if address is None:
        return _HEADER.pack(number, _NO_NAME, 1, 0, 0, 0) + question_section
    if kind != _A:  # the name exists but has no record of this type
        return _HEADER.pack(number, _ANSWER, 1, 0, 0, 0) + question_section
    record = _NAME_AT_12 + struct.pack(">HHIH", _A, _IN, 0, 4) + socket.inet_aton(address)
    return _HEADER.pack(number, _ANSWER, 1, 1, 0, 0) + question_section + record


def main() -> None:
    host, names = sys.argv[1], Path(sys.argv[2])
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as server:
        server.bind((host, PORT))
        print("listens", flush=True)
        while True:
            query, peer = server.recvfrom(512)
            server.sendto(build_response(query, json.loads(names.read_text())), peer)


if __name__ == "__main__":
    main()
