"""Generations of a broker group, and which logs can follow a forced switch."""

import pytest

from dledger.client.admin.sites import choose_survivors
from dledger.group_origin import (
    SWITCHES_MAX,
    ForcedSwitch,
    GroupOrigin,
    LogPosition,
    decode_origin,
    encode_origin,
)
from dledger.raft.member_configuration import ADDRESS_BYTES_MAX, MEMBERS_MAX
from dledger.raft.transport import HELLO_BYTES_MAX, Hello
from dledger.remoting.bodies.membership import GroupConfiguration
from dledger.remoting.bodies.sites import ReplicaState

KEPT = LogPosition(term=5, index=100, commit_index=90)


def switched(origin, at_ms, kept=KEPT, directories=("d",), keeps_all=False):
    return origin.with_switch(ForcedSwitch(at_ms, kept, 1 << 50, directories, 1 << 40, keeps_all))


@pytest.mark.parametrize(
    ("other", "is_covered"),
    [
        ((5, 100, 100), True),
        ((5, 101, 0), False),
        ((6, 50, 0), False),
        ((4, 200, 90), True),  # the entries after 90 were never committed
        ((4, 95, 95), False),  # a later leader may have committed other entries than the kept ones
        ((5, 10, 80), False),  # its state is ahead of its log
    ],
)
def test_a_log_covers_only_logs_whose_committed_entries_it_surely_has(other, is_covered):
    assert KEPT.covers(LogPosition(*other)) is is_covered


def test_a_switch_outranks_its_predecessor_even_with_a_slow_clock():
    first = switched(GroupOrigin(), 1000)
    assert GroupOrigin().generation < first.generation < switched(first, 5).generation


def test_a_restore_outranks_any_switch_of_the_former_broker_group():
    assert switched(GroupOrigin(), 10**15).generation < GroupOrigin("r", restored_ms=1).generation


def test_a_switch_outranks_the_later_restore_time_of_a_replica_that_had_met_no_peer():
    west = switched(GroupOrigin("r", {1: "a", 4: "w"}, restored_ms=1), 1000).generation
    for directories in {1: "a", 3: "c"}, {3: "c"}:
        east = GroupOrigin("r", directories, restored_ms=2).generation
        assert west.outranks(east) and not east.outranks(west)
    for again in GroupOrigin("r", {1: "b"}, restored_ms=2), GroupOrigin("s", restored_ms=2):
        assert again.generation.outranks(west) and not west.outranks(again.generation)


def test_a_switch_concerns_only_replicas_of_the_same_broker_group():
    origin = switched(GroupOrigin(), 1000)
    assert origin.has_switched_from(GroupOrigin(), {"d", "e"})
    assert not origin.has_switched_from(GroupOrigin(), {"e"})
    assert not origin.has_switched_from(GroupOrigin("restored"), {"d"})
    assert not origin.has_switched_from(origin, {"d"})


def test_two_sites_that_were_both_forced_part_at_both_switches():
    common = switched(GroupOrigin(), 1)
    east, west = switched(common, 2), switched(common, 3)
    assert [each.at_ms for each in west.switches_apart(east)] == [2, 3]


def test_a_forgotten_switch_does_not_count_as_a_difference():
    origin = GroupOrigin()
    for at_ms in range(1, 3 * SWITCHES_MAX):
        before, origin = origin, switched(origin, at_ms)
        assert [each.at_ms for each in origin.switches_apart(before)] == [at_ms]


def test_a_replica_that_may_have_missed_a_forgotten_switch_cannot_follow():
    origin = switched(GroupOrigin(), 1, LogPosition(1, 5, 5))
    for at_ms in range(2, SWITCHES_MAX + 2):
        origin = switched(origin, at_ms)
    lost = LogPosition(1, 6, 6)
    assert not all(each.kept.covers(lost) for each in origin.switches_apart(GroupOrigin()))


def test_the_largest_origin_fits_into_a_hello_and_a_refusal():
    directories = tuple(f"{number:016x}" for number in range(MEMBERS_MAX))
    origin = GroupOrigin("f" * 16, dict(enumerate(directories)), 1 << 42, 1 << 31)
    for _ in range(2 * SWITCHES_MAX):
        origin = switched(origin, 1 << 42, LogPosition(1 << 31, 1 << 50, 1 << 50), directories)
    origin = switched(origin, 1 << 42, origin.switches[-1].kept, directories, keeps_all=True)
    name, address = "n" * 127, "a" * ADDRESS_BYTES_MAX
    hello = Hello(
        cluster=name,
        group=name,
        sender=name,
        incarnation=1,
        directory=directories[0],
        raft_address=address,
        receiver=name,
        to_incarnation=1,
        address=address,
        dialled=address,
        origin=origin,
    )
    assert len(hello.encode()) < HELLO_BYTES_MAX
    assert len(encode_origin(origin)) < HELLO_BYTES_MAX - 900
    assert decode_origin(encode_origin(origin)) == origin
    assert decode_origin("{") is None


def survivors(**replicas):
    states = [
        ReplicaState(
            broker_name="broker-a",
            replica_id=name,
            configuration=GroupConfiguration(index=0, term=0, next_incarnation=1, members=()),
            origin=origin,
            position=LogPosition(*position),
            is_serving=False,
            leader_address="",
            leaderless_s=9.0,
        )
        for name, (origin, position) in replicas.items()
    ]
    return [state.replica_id for state in choose_survivors(states)]


def test_a_forced_switch_continues_from_the_most_advanced_complete_log():
    plain = GroupOrigin()
    chosen = survivors(a=(plain, (5, 90, 90)), b=(plain, (5, 99, 98)), c=(plain, (6, 10, 200)))
    assert chosen == ["b", "a"]


def test_a_later_generation_is_preferred_to_a_longer_log():
    plain, forced = GroupOrigin(), switched(GroupOrigin(), 1000)
    # The terms of c are from the former generation, so they do not compare with those of a.
    chosen = survivors(a=(forced, (9, 110, 105)), b=(plain, (5, 99, 80)), c=(plain, (9, 108, 90)))
    assert chosen == ["a", "b"]


def test_a_replica_that_has_met_no_peer_is_known_by_an_earlier_switch():
    first = switched(GroupOrigin(), 1000)
    second = switched(first, 2000)
    assert second.has_switched_from(first, {"new"})
    assert not second.has_switched_from(switched(GroupOrigin(), 1000, directories=("e",)), {"new"})


def test_a_site_whose_replicas_were_all_rebuilt_is_known_by_its_own_switch():
    west = switched(GroupOrigin(), 1000, directories=("east", "west"))
    east = switched(GroupOrigin(), 2000, directories=("east", "west"))
    assert east.has_switched_from(west, {"rebuilt"})


def test_a_switch_that_keeps_all_parts_no_logs_and_displaces_no_other():
    east = first = switched(GroupOrigin(), 1000)
    west = switched(first, 2000, LogPosition(6, 200, 200))
    for at_ms in range(3000, 3000 + 2 * SWITCHES_MAX):
        east = switched(east, at_ms, LogPosition(9, 300, 300), keeps_all=True)
    assert east.has_switched_from(first, {"d"}) and east.switches_apart(first) == []
    assert east.has_switched_from(west, {"d"}) and east.switches_apart(west) == [west.switches[-1]]
    assert east.kept_term == KEPT.term
