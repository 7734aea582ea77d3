"""Parsing of PROXY protocol headers and of the list of trusted load balancers."""

import struct

import pytest

from dledger.errors import ConfigError, ProtocolError
from dledger.tls.proxy_protocol import HEADER_BYTES_MAX, Balancers, Header, read_header

SIGNATURE = b"\r\n\r\n\0\r\nQUIT\n"
IPV4 = bytes((192, 0, 2, 1, 10, 0, 0, 1)) + struct.pack(">HH", 56324, 443)
IPV6 = bytes.fromhex("20010db8" + "00" * 11 + "01") * 2 + struct.pack(">HH", 56324, 443)
MAPPED = bytes(10) + b"\xff\xff" + bytes((192, 0, 2, 1)) + IPV6[16:]


def binary(command, family, content=b""):
    return SIGNATURE + struct.pack(">BBH", command, family, len(content)) + content


@pytest.mark.parametrize(
    ("data", "client"),
    [
        (b"PROXY TCP4 192.0.2.1 10.0.0.1 56324 443\r\n", ("192.0.2.1", 56324)),
        (b"PROXY TCP6 2001:db8::1 2001:db8::2 56324 443\r\n", ("2001:db8::1", 56324)),
        (b"PROXY UNKNOWN\r\n", None),
        (b"PROXY UNKNOWN ffff::1 ffff::2 65535 65535\r\n", None),
        (binary(0x21, 0x11, IPV4), ("192.0.2.1", 56324)),
        (binary(0x21, 0x21, IPV6), ("2001:db8::1", 56324)),
        (binary(0x21, 0x21, MAPPED), ("192.0.2.1", 56324)),
        (binary(0x21, 0x11, IPV4 + b"\x03\0\x04abcd"), ("192.0.2.1", 56324)),
        (binary(0x20, 0x00), None),
        (binary(0x20, 0x11, IPV4), None),
        (binary(0x21, 0x00, b"anything"), None),
    ],
)
def test_header_is_parsed_once_complete(data, client):
    for cut in range(len(data)):
        assert read_header(data[:cut]) is None
    assert read_header(data) == read_header(data + b"\x16\x03") == Header(len(data), client)


@pytest.mark.parametrize(
    "data",
    [
        b"\x16\x03\x01",
        b"\0\0\1\2",
        b"PROXY TCP4 192.0.2.1 10.0.0.1 56324\r\n",
        b"PROXY TCP4 2001:db8::1 2001:db8::2 1 2\r\n",
        b"PROXY TCP6 fe80::1%eth0 ::1 1 2\r\n",
        b"PROXY TCP4 192.0.2.1 10.0.0.1 65536 443\r\n",
        b"PROXY UDP4 192.0.2.1 10.0.0.1 1 443\r\n",
        b"PROXY UNKNOWN " + b"x" * 100,
        binary(0x11, 0x11, IPV4),
        binary(0x21, 0x12, IPV4),
        binary(0x21, 0x31, bytes(216)),
        binary(0x21, 0x21, IPV4),
        binary(0x21, 0x11, IPV4 + bytes(HEADER_BYTES_MAX)),
    ],
)
def test_invalid_header_is_rejected(data):
    with pytest.raises(ProtocolError, match="PROXY header"):
        read_header(data)


def test_balancers_are_addresses_and_networks():
    balancers = Balancers(["10.0.0.5", " 192.168.0.0/16", "2001:db8::/64"])
    inside = ["10.0.0.5", "192.168.7.8", "2001:db8::9"]
    assert all(host in balancers for host in inside)
    outside = ["10.0.0.6", "2001:db8:1::9", "", "a name"]
    assert not any(host in balancers for host in [*outside, "127.0.0.1"])
    assert "10.0.0.5" not in Balancers()
    for wrong in ("balancer.example", "10.0.0.5/8", ""):
        with pytest.raises(ConfigError, match="balancers"):
            Balancers([wrong])
