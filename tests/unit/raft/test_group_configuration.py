"""Raft group configuration and a replica's persisted membership, on an in-memory log."""

from __future__ import annotations

from unittest.mock import Mock

import msgspec
import pytest

from dledger.errors import (
    ChangeRefusedError,
    ConfigError,
    DiskFullError,
    InvariantError,
    PeerRefusedError,
    RemoteProtocolError,
    ReplicaRemovedError,
    ReplicaReplacedError,
    StoreError,
)
from dledger.group_origin import ForcedSwitch, GroupOrigin, LogPosition
from dledger.raft.config import RaftConfig
from dledger.raft.interfaces import Identity
from dledger.raft.member_configuration import (
    MEMBERS_MAX,
    Configuration,
    decode_configuration,
    decode_entry,
    encode_configuration,
    encode_entry,
)
from dledger.raft.membership import Membership
from dledger.raft.repair_only_node import SupersededNode
from dledger.raft.transport import TcpTransport
from tests.support.memory_log import MemoryLog
from tests.support.one_replica import group_of

THREE = group_of("a", "b", "c")


def membership(log: MemoryLog, name: str = "a", incarnation: int = 0) -> Membership:
    return Membership(log, name, THREE, incarnation=incarnation, directory_id=f"directory-{name}")


def log_with(*terms: int) -> MemoryLog:
    log = MemoryLog()
    for index, term in enumerate(terms, start=1):
        log.append(index, term, b"\x10x")
    return log


# --- group configuration ------------------------------------------------------------------------


def test_majorities_of_consecutive_configurations_overlap() -> None:
    learning = THREE.with_learner("d", "h:1", "h:2")
    assert learning.voters == THREE.voters
    assert learning.learners == ("d",)
    assert learning.majority == 2
    four = learning.with_promoted("d")
    assert four.voters == ("a", "b", "c", "d")
    assert four.majority == 3
    assert four.without("b").majority == 2
    # The two majorities add up to more than all voters, so they share a voter.
    for before, after in ((learning, four), (four, four.without("b")), (THREE, THREE.without("a"))):
        voters = set(before.voters) | set(after.voters)
        assert before.majority + after.majority > len(voters)


def test_an_incarnation_is_never_reused() -> None:
    once = THREE.without("c").with_learner("c", "h:1", "h:2")
    again = once.without("c").with_learner("c", "h:1", "h:2")
    assert [found.member("c").incarnation for found in (THREE, once, again)] == [0, 1, 2]  # type: ignore[union-attr]
    assert again.has("c", 2)
    assert not again.has("c", 1)
    assert again.was_removed("c", 0)
    assert again.was_removed("c", 1)
    # An incarnation newer than the configuration does not count as removed.
    assert not once.was_removed("c", 2)
    assert not again.was_removed("e", 3)


def test_replica_numbers_are_unique_and_survive_a_rebuild() -> None:
    assert THREE.without("b").with_learner("b", "h:1", "h:2").member("b").number == 1  # type: ignore[union-attr]
    assert THREE.with_learner("d", "h:1", "h:2").member("d").number == 3  # type: ignore[union-attr]


@pytest.mark.parametrize(
    ("change", "text"),
    [
        (
            lambda: THREE.with_learner("b", "h:1", "h:2"),
            "b is already a replica of the broker group",
        ),
        (
            lambda: THREE.with_learner("d", "h:1", "127.0.0.1:2"),
            "b already has the address 127.0.0.1:2",
        ),
        (lambda: THREE.with_promoted("b"), "b is not a learner"),
        (lambda: THREE.with_promoted("x"), "x is not a learner"),
        (lambda: THREE.without("x"), "x is not a replica of the broker group; it has a, b, c"),
        (lambda: group_of("a").without("a"), "the only voter"),
        (
            lambda: group_of("a").with_learner("b", "h:1", "h:2").without("a"),
            "the only voter",
        ),
        (
            lambda: group_of(*(f"r{n}" for n in range(MEMBERS_MAX))).with_learner("x", "a", "b"),
            "at most 9 replicas",
        ),
    ],
)
def test_invalid_changes_are_rejected(change: object, text: str) -> None:
    with pytest.raises(ChangeRefusedError, match=text):
        change()  # type: ignore[operator]


def test_codecs() -> None:
    changed = THREE.with_learner("d", "h:1", "h:2")
    body = encode_entry(changed)
    assert body[0] < 16
    assert decode_entry(body, 7, 3) == changed.with_index(7, 3)
    assert decode_configuration(encode_configuration(changed.with_index(7, 3))).index == 7
    with pytest.raises(RemoteProtocolError):
        decode_configuration(b"\x93nonsense")
    with pytest.raises(InvariantError):
        decode_entry(body[:-3], 7, 3)


# --- persisted membership -----------------------------------------------------------------------


def test_a_change_applies_on_append_and_persists_with_its_entry() -> None:
    log = log_with(0, 1, 1)
    found = membership(log)
    changed = THREE.with_learner("d", "h:1", "h:2").with_index(4, 1)
    found.append(changed)
    assert found.current == changed
    assert not found.is_settled
    # Crash before the entry is written.
    assert membership(log).current == THREE
    # Crash after the entry is written.
    found = membership(log)
    found.append(changed)
    log.append(4, 1, encode_entry(changed))
    found = membership(log)
    assert found.current == changed
    assert found.committed == THREE
    assert found.settle(4)
    assert found.committed == changed
    assert not found.settle(5)


def test_truncation_restores_the_previous_configuration() -> None:
    log = log_with(0, 1, 1)
    found = membership(log)
    found.append(THREE.with_learner("d", "h:1", "h:2").with_index(4, 1))
    log.append(4, 1, b"\x04x")
    log.truncate_from(4)
    assert found.truncated(4)
    assert found.current == THREE
    assert not found.truncated(3)
    # The same holds after a crash between the two writes, if another entry took the index.
    found.append(THREE.with_learner("d", "h:1", "h:2").with_index(4, 1))
    log.append(4, 2, b"\x10x")
    assert membership(log).current == THREE
    # It still holds after compaction has passed that index.
    log.append(5, 2, b"\x10x")
    log.drop_before(5)
    assert membership(log).current == THREE


def test_a_committed_configuration_survives_compaction() -> None:
    log = log_with(0, 1, 1)
    found = membership(log)
    changed = THREE.with_learner("d", "h:1", "h:2").with_index(4, 1)
    found.append(changed)
    for index in (4, 5, 6):
        log.append(index, 1, b"\x10x")
    log.drop_before(6)
    assert membership(log).current == changed


def test_a_snapshot_configuration_overrides_older_log_entries() -> None:
    log = log_with(0, 1, 1)
    found = membership(log)
    found.append(THREE.with_learner("x", "h:1", "h:2").with_index(3, 1))  # never to be committed
    later = THREE.without("b").with_index(90, 7)
    found.install(later)
    assert found.current == later
    assert membership(log).current == later
    # Older configurations in the replicated log have no effect.
    found.append(THREE.with_learner("d", "h:1", "h:2").with_index(60, 5))
    assert found.current == later


def test_stored_size_does_not_grow_with_the_number_of_changes() -> None:
    """A replica that was offline for a long time receives many changes in one append."""
    log = log_with(0, 1, 1)
    found = membership(log)
    found.append(THREE.with_learner("d", "h:1", "h:2").with_index(4, 1))
    log.append(4, 1, b"\x04x")
    size = len(log.members or b"")
    for index in range(5, 300):
        with_index = THREE.with_learner("d", "h:1", "h:2").with_index(index, 1)
        before, found_before = found.current, found.committed
        found.append(with_index)
        assert found.current == with_index
        assert found.committed == before
        assert found_before.index < before.index
    assert len(log.members or b"") < 2 * size
    # Truncating the last change restores the previous configuration.
    assert found.truncated(299)
    assert found.current.index == 298


def test_a_removed_replica_stays_a_peer_until_the_change_commits() -> None:
    found = membership(log_with(0, 1, 1))
    found.append(THREE.without("c").with_index(4, 1))
    assert list(found.peers()) == ["b", "c"]
    found.settle(4)
    assert list(found.peers()) == ["b"]


def test_a_full_disk_changes_nothing() -> None:
    log = log_with(0, 1, 1)
    found = membership(log)

    def full(_content: bytes) -> None:
        raise DiskFullError("no space (test)")

    log.save_members = full  # type: ignore[method-assign]
    with pytest.raises(DiskFullError):
        found.append(THREE.without("c").with_index(4, 1))
    assert found.current == THREE
    assert found.is_settled
    found.install(THREE)  # already stored
    with pytest.raises(DiskFullError):
        found.install(THREE.without("c").with_index(90, 7))
    assert found.current == THREE
    assert found.committed == THREE


def test_addresses_can_be_edited_until_the_first_membership_change() -> None:
    log = log_with(0, 1, 1)
    membership(log)
    moved = Configuration(
        members=tuple(
            type(member)(id=member.id, number=member.number, raft_address=f"elsewhere:{number}")
            for number, member in enumerate(THREE.members)
        )
    )
    assert Membership(log, "a", moved, directory_id="x").current == moved
    membership(log).install(THREE.without("c").with_index(4, 1))
    assert Membership(log, "a", moved, directory_id="x").current.index == 4


def test_edited_replica_names_are_rejected() -> None:
    log = log_with(0, 1, 1)
    membership(log)
    stored = log.members
    for others in (group_of("a", "b", "c", "d", "e"), group_of("a", "b"), group_of("a", "b", "x")):
        with pytest.raises(StoreError, match="put the names back"):
            Membership(log, "a", others, directory_id="x")
    assert log.members == stored
    assert membership(log).current == THREE


def test_a_peer_with_different_initial_members_is_rejected() -> None:
    found = membership(log_with(0, 1))
    same = Identity("b", 0, "directory-b", founders=("a", "b", "c"))
    other = Identity("b", 0, "directory-b", founders=("a", "b", "c", "d", "e"))
    with pytest.raises(PeerRefusedError, match="a, b, c, d, e, and this one with a, b, c"):
        found.admit(other)
    found.admit(same)
    found.install(THREE.without("c").with_index(4, 1))
    found.admit(other)  # the peer may have been offline; the log will update it
    assert found.identity.founders == ()


def test_the_data_directory_stores_the_replica_identity() -> None:
    log = log_with(0)
    membership(log, incarnation=2)
    # The stored identity overrides the arguments of later starts.
    assert membership(log).identity[:4] == ("a", 2, "directory-a", "127.0.0.1:1")
    with pytest.raises(StoreError, match="belongs to replica a, not to b"):
        membership(log, "b")
    log.members = b"garbage"
    with pytest.raises(StoreError, match="malformed"):
        membership(log)


# --- peer admission -----------------------------------------------------------------------------


def test_a_wiped_replica_is_rejected_even_after_a_restart() -> None:
    log = log_with(0, 1)
    found = membership(log)
    found.admit(Identity("b", 0, "directory-b"))
    found.admit(Identity("b", 0, "directory-b"))
    for again in (found, membership(log)):
        with pytest.raises(ReplicaReplacedError, match="dledger replica rebuild"):
            again.admit(Identity("b", 0, "another"))


def test_unknown_and_removed_peers_are_rejected() -> None:
    found = membership(log_with(0, 1))
    with pytest.raises(PeerRefusedError):
        found.admit(Identity("x", 0, "directory-x"))
    found.admit(Identity("b", 0, "directory-b"))
    rebuilt = THREE.without("b").with_learner("b", "h:1", "h:2")
    with pytest.raises(PeerRefusedError):
        found.admit(Identity("b", 1, "new"))  # this incarnation is not known yet
    found.append(THREE.without("b").with_index(3, 1))
    found.admit(Identity("b", 0, "directory-b"))  # removal uncommitted: b may lead next
    found.append(rebuilt.with_index(4, 1))
    found.settle(4)
    found.admit(Identity("b", 1, "new"))
    with pytest.raises(ReplicaRemovedError):
        found.admit(Identity("b", 0, "directory-b"))


def test_a_peer_from_a_later_configuration_is_admitted_provisionally() -> None:
    found = membership(log_with(0, 1))
    assert not found.admit(Identity("b", 0, "directory-b", "h:2"))
    for peer in (Identity("b", 1, "new", "h:4"), Identity("x", 2, "directory-x", "h:6")):
        assert found.admit(peer)
        assert not found.admit(peer)
        assert found.endpoints()[peer.replica_id][:2] == (peer.incarnation, peer.raft_address)
    assert found.is_settled
    assert found.current == THREE  # provisional peers are not members
    later = THREE.without("b").with_learner("b", "h:3", "h:4").with_learner("x", "h:5", "h:6")
    found.append(later.without("x").with_index(3, 1))
    assert list(found.peers()) == ["b", "c"]


def test_provisional_peers_are_limited_until_the_configuration_arrives() -> None:
    found = membership(log_with(0, 1))
    for number in range(MEMBERS_MAX):
        found.admit(Identity(f"x{number}", 1 + number, "directory", "h:4"))
    with pytest.raises(PeerRefusedError):
        found.admit(Identity("one more", 90, "directory", "h:6"))
    assert found.admit(Identity("x0", 91, "another", "h:4"))  # new incarnation
    later = Configuration(members=THREE.members, next_incarnation=99)
    found.append(later.with_index(3, 1))
    assert found.admit(Identity("one more", 99, "directory", "h:6"))


def test_a_peer_is_not_admitted_if_its_identity_cannot_be_stored() -> None:
    log = log_with(0, 1)
    found = membership(log)
    save = log.save_members

    def full(_content: bytes) -> None:
        raise DiskFullError("no space (test)")

    log.save_members = full  # type: ignore[method-assign]
    for _ in range(2):
        with pytest.raises(DiskFullError):
            found.admit(Identity("b", 0, "directory-b"))
    log.save_members = save  # type: ignore[method-assign]
    found.admit(Identity("b", 0, "directory-b"))
    with pytest.raises(ReplicaReplacedError):
        membership(log).admit(Identity("b", 0, "another"))


def test_fencing_survives_a_restart() -> None:
    log = log_with(0, 1)
    membership(log).fence("removed from the group")
    with pytest.raises(ReplicaRemovedError, match="removed from the group"):
        membership(log)


def test_peers_below_the_feature_level_are_rejected() -> None:
    log = log_with(0, 1)
    found = membership(log)
    found.set_feature_level(0)
    found.admit(Identity("b", 0, "directory-b", level=0))
    assert msgspec.msgpack.decode(log.members or b"")[0] == 1
    found.set_feature_level(1)
    with pytest.raises(PeerRefusedError, match="b runs a dledger version that is too old"):
        found.admit(Identity("b", 0, "directory-b", level=0))
    found.admit(Identity("b", 0, "directory-b", level=1))
    found.admit(Identity("b", 0, "directory-b"))  # a hello response carries no feature level
    # The first release cannot open this file: it expects an integer here.
    assert isinstance(msgspec.msgpack.decode(log.members or b"")[0], str)
    assert membership(log).current == THREE


@pytest.mark.parametrize("name", ["heartbeat_ms", "window_bytes", "apply_count_max"])
def test_zero_sizes_and_durations_are_rejected(name: str) -> None:
    with pytest.raises(ConfigError, match=name):
        RaftConfig(**{name: 0})


def test_the_lost_incarnation_of_a_superseded_replica_can_be_assigned_again() -> None:
    found = membership(log_with(0, 1))
    found.admit(Identity("c", 0, "directory-c", "h:3", is_superseded=True))
    lost = Identity("b", THREE.next_incarnation, "lost", "h:2", is_superseded=True)
    with pytest.raises(PeerRefusedError, match="unknown replica"):
        found.admit(lost)
    found.admit(lost._replace(directory_id="new", is_superseded=False))


def test_a_superseded_replica_tells_no_peer_to_stop() -> None:
    log = log_with(0, 1)
    membership(log).install(THREE.without("c").with_index(4, 1))
    settings = {"bootstrap": THREE, "configured": THREE, "transport": None, "level": 0}
    node = SupersededNode(replica_id="a", members=log.members, **settings)
    with pytest.raises(PeerRefusedError, match="has yet to rejoin"):
        node.admit(Identity("c", 0, "directory-c"))


async def test_a_superseded_replica_disconnects_when_it_learns_of_a_further_switch() -> None:
    def switched_at(at_ms: int) -> GroupOrigin:
        switch = ForcedSwitch(at_ms, LogPosition(1, 1, 1), 0, ("directory-a",))
        return GroupOrigin(switches=(switch,))

    log, transport = log_with(0, 1), Mock(TcpTransport)
    membership(log)
    settings = {"bootstrap": THREE, "configured": THREE, "transport": transport, "level": 0}
    node = SupersededNode(replica_id="a", members=log.members, **settings)
    node.on_origin(switched_at(1))
    await node.start()
    node.on_origin(switched_at(1))
    transport.set_peers.assert_not_called()
    node.on_origin(switched_at(2))
    assert [list(call.args[0]) for call in transport.set_peers.call_args_list] == [[], ["b", "c"]]
