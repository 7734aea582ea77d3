"""Parsing of host:port addresses and address lists."""

import pytest

from dledger.client.config import nameserver_addresses
from dledger.net.addresses import join_address, split_address, split_list


@pytest.mark.parametrize(
    ("text", "place"),
    [
        ("a:1", ("a", 1)),
        (" a.b-c:0 ", ("a.b-c", 0)),
        ("[::1]:9876", ("::1", 9876)),
        ("::1:9876", ("::1", 9876)),  # no brackets, but accepted
        ("[fe80::1%eth0]:1", ("fe80::1%eth0", 1)),
        ("a", None),
        (":1", None),
        ("[]:1", None),
        ("a:65536", None),
        ("a:-1", None),
        ("a:1;b:2", None),
        ("http://a:1", None),
        ("a b:1", None),
    ],
)
def test_addresses_are_split_and_joined(text, place):
    assert split_address(text) == place
    if place is not None:
        assert split_address(join_address(*place)) == place


def test_lists_are_split_on_commas_and_semicolons():
    assert split_list("a:1; b:2,,c:3;") == ["a:1", "b:2", "c:3"]
    assert nameserver_addresses(["a:1;b:2", "[::1]:3"]) == ("a:1", "b:2", "[::1]:3")
