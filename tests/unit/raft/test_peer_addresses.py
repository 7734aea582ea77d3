"""Raft peer addresses: the dial order, and when the leader records that a replica moved."""

import pytest

from dledger.raft.interfaces import Identity
from dledger.raft.member_configuration import Configuration, Member
from dledger.raft.peer_addresses import PeerAddresses


def member(name, place=1, incarnation=0):
    return Member(
        id=name,
        number=ord(name) - ord("a"),
        incarnation=incarnation,
        address=f"{name}{place}:10911",
        raft_address=f"{name}{place}:10912",
    )


def group(*members):
    return Configuration(members=members)


def advertised(name, place, incarnation=0):
    said = member(name, place)
    return Identity(name, incarnation, "d", said.raft_address, address=said.address)


NAMES = {"a", "b", "c"}
KNOWN = group(member("a"), member("b"), member("c"))


def test_dial_order_is_configuration_then_advertised_then_file():
    places = PeerAddresses("a", 0, group(member("a"), member("b", 3), member("c")))
    assert places.others(member("b")) == ("b3:10912",)
    assert places.record_advertised(advertised("b", 2), NAMES)
    assert not places.record_advertised(advertised("b", 2), NAMES)
    assert places.others(member("b")) == ("b2:10912", "b3:10912")
    assert places.others(member("b", 2)) == ("b3:10912",)
    assert places.others(member("c")) == ()


def test_a_peer_has_moved_once_reached_at_its_advertised_address():
    places = PeerAddresses("a", 0, KNOWN)
    places.record_advertised(advertised("b", 2), NAMES)
    assert places.moved(KNOWN) is None
    places.reached("b", "b1:10912")
    assert places.moved(KNOWN) is None, "it is still where it was"
    places.reached("b", "b2:10912")
    moved = places.moved(KNOWN)
    assert moved == member("b", 2)
    after = KNOWN.with_changed(moved)
    assert [found.address for found in after.members] == ["a1:10911", "b2:10911", "c1:10911"]
    assert (after.voters, after.next_incarnation) == (KNOWN.voters, KNOWN.next_incarnation)
    assert places.moved(after) is None
    places.record_advertised(advertised("b", 1), NAMES)
    places.reached("b", "b1:10912")
    assert places.moved(after) == member("b"), "and back"


def test_this_replica_has_moved_once_a_peer_reached_it_there():
    places = PeerAddresses("a", 0, group(member("a", 2), member("b"), member("c")))
    assert places.advertised("a") == ("a2:10911", "a2:10912")
    assert places.moved(KNOWN) is None, "perhaps only this machine knows its name"
    places.reached("a", "a2:10912")
    assert places.moved(KNOWN) == member("a", 2)


@pytest.mark.parametrize("silent", [Identity("b", 0, "d"), Identity("b", 0, "d", "b2:10912")])
def test_a_hello_without_both_addresses_is_not_a_move(silent):
    places = PeerAddresses("a", 0, KNOWN)
    assert not places.record_advertised(silent, NAMES)
    places.reached("b", "b2:10912")
    assert places.moved(KNOWN) is None


def test_addresses_of_an_earlier_incarnation_are_ignored():
    places = PeerAddresses("a", 0, KNOWN)
    places.record_advertised(advertised("b", 1), NAMES)
    places.reached("b", "b1:10912")
    again = Member(
        id="b", number=1, incarnation=4, address="new:1", raft_address="b1:10912", is_voter=False
    )
    assert places.moved(group(member("a"), again)) is None


def test_addresses_of_removed_replicas_are_dropped():
    places = PeerAddresses("a", 0, KNOWN)
    for number in range(100):
        places.record_advertised(
            advertised("b", 2)._replace(replica_id=f"x{number}"), {"a", f"x{number}"}
        )
        places.reached(f"x{number}", "x:1")
    assert places.advertised("x98") == ("", "")
    assert places.advertised("a") == ("a1:10911", "a1:10912")
