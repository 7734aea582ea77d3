"""Properties of the decisions under space pressure: what is deleted, who leads, what is refused."""

from hypothesis import given
from hypothesis import strategies as st

from broker.append.disk_space import DiskReport, GroupSpace, Reserves
from broker.disk.eviction import (
    AMPLIFICATION,
    AMPLIFICATION_MAX,
    AMPLIFICATION_STUCK,
    NOTHING,
    Plan,
    Usage,
    plan_eviction,
)

MIB = 1 << 20
SEGMENT = 100
AMPLE = 10**9


@st.composite
def usages(draw):
    """Draw segments of kept, dead and deletable bytes, in which any age may be anywhere."""
    live, deletable = [], {}
    for number in range(draw(st.integers(1, 12))):
        live.append(draw(st.integers(0, SEGMENT)))
        left = draw(st.integers(0, live[-1]))
        for age in draw(st.sets(st.integers(0, 20), max_size=3)):
            if size := draw(st.integers(0, left)):
                deletable.setdefault(age, {})[number] = size
                left -= size
    return Usage([SEGMENT] * len(live), live, deletable)


@given(usages(), st.integers(1, 600), st.sampled_from([0, 30, AMPLE]), st.booleans())
def test_a_plan_can_be_carried_out_and_deletes_nothing_in_vain(usage, needed, room, may_delete):
    plan = plan_eviction(usage, needed, room, may_delete=may_delete)
    live = list(usage.live)
    for age in (age for age in usage.deletable if age <= plan.cutoff):
        assert may_delete and plan.freed_bytes > 0
        for number, size in usage.deletable[age].items():
            assert number < plan.segment_count
            live[number] -= size
    free = room
    for moved in live[: plan.segment_count]:
        assert moved <= free
        free += SEGMENT - moved
    assert plan.freed_bytes == free - room
    assert plan.moved_bytes == sum(live[: plan.segment_count])
    later = sum(sum(each.values()) for age, each in usage.deletable.items() if age > plan.cutoff)
    assert plan.moved_bytes <= AMPLIFICATION_MAX * (plan.freed_bytes + later)
    assert room or not plan.moved_bytes


def test_dead_bytes_behind_the_largest_kept_share_are_reclaimed_as_a_last_resort():
    usage = Usage([SEGMENT] * 12, [SEGMENT] * 11 + [0], {})
    assert plan_eviction(usage, 1, SEGMENT, may_delete=True) == Plan()
    plan = plan_eviction(usage, 1, SEGMENT, may_delete=True, amplification=AMPLIFICATION_STUCK)
    assert plan.freed_bytes == SEGMENT


def test_a_plan_that_has_failed_after_its_deletion_is_resumed_without_another():
    kept, count = 100, 20
    deletable = {age: {kept + age: SEGMENT} for age in range(1, count)}
    live = [SEGMENT] * kept + [0] + [SEGMENT] * (count - 1)
    plan = plan_eviction(Usage([SEGMENT] * len(live), live, deletable), 1, SEGMENT, may_delete=True)
    assert plan == Plan(NOTHING, kept + 1, kept * SEGMENT, SEGMENT)


def test_a_long_kept_backlog_does_not_enlarge_a_deletion_behind_it():
    kept, count = 1000, 20
    deletable = {age: {kept + age: SEGMENT} for age in range(count)}
    usage = Usage([SEGMENT] * (kept + count), [SEGMENT] * (kept + count), deletable)
    plan = plan_eviction(usage, 1, SEGMENT, may_delete=True)
    assert (plan.cutoff, plan.freed_bytes) == (0, SEGMENT)


@given(usages(), st.integers(1, 600))
def test_nothing_is_deleted_if_enough_dead_bytes_are_cheap_to_reclaim(usage, needed):
    prefixes = [(sum(usage.live[:count]), SEGMENT * count) for count in range(len(usage.live) + 1)]
    if any(size - live >= max(needed, live / AMPLIFICATION) for live, size in prefixes):
        plan = plan_eviction(usage, needed, AMPLE, may_delete=True)
        assert plan.cutoff == NOTHING and plan.freed_bytes >= needed


@given(st.permutations(range(30)), st.integers(1, 1000))
def test_the_loss_is_the_oldest_messages_and_at_most_a_segment_too_much(ages, needed):
    usage = Usage([SEGMENT] * 30, [SEGMENT] * 30, {age: {n: SEGMENT} for n, age in enumerate(ages)})
    plan = plan_eviction(usage, needed, AMPLE, may_delete=True)
    assert needed <= plan.freed_bytes == SEGMENT * (plan.cutoff + 1) < needed + SEGMENT


def test_a_log_that_was_never_compacted_loses_whole_segments_and_moves_nothing():
    usage = Usage([SEGMENT] * 9, [90] * 9, {n: {n: 90} for n in range(9)})
    assert plan_eviction(usage, 101, AMPLE, may_delete=True) == Plan(1, 2, 0, 200)


RESERVES = Reserves(unit_bytes=16 * MIB, retention_free_bytes=64 * MIB)
free_space = st.lists(st.integers(0, 200), min_size=3, max_size=3) | st.lists(
    st.integers(0, 200), min_size=5, max_size=5
)


def report(free_mib, **more):
    fields = {"offset_end": 1000 * MIB, "retained_offset": 0, "preallocated_bytes": 0, **more}
    return DiskReport(free_bytes=free_mib * MIB, **fields)


def view(reports, leader=0, reserves=RESERVES):
    peers = {str(n): each for n, each in enumerate(reports) if n != leader}
    return GroupSpace(
        own_id=str(leader),
        own=reports[leader],
        peers=peers,
        majority=len(reports) // 2 + 1,
        reserves=reserves,
    )


@given(free_space)
def test_leadership_settles_and_only_what_a_majority_lacks_is_freed(free):
    reports, leader = [report(each) for each in free], 0
    if successors := view(reports).successors():
        leader = int(successors[0])
        assert not view(reports, leader).successors()
        assert not view(reports, leader).may_lead("0"), "a preferred leader would flap"
    lacking = max(0, 64 - sorted(free)[len(free) // 2])
    own = max(0, 64 - free[leader])
    assert view(reports, leader).bytes_short() == max(lacking, own) * MIB
    if max(free) > 68:
        assert own <= lacking


@given(free_space, st.integers(0, 50), st.integers(0, 50))
def test_space_is_freed_before_new_data_is_refused_and_that_before_copies(free, move, owed):
    reserves = Reserves(unit_bytes=16 * MIB, move_bytes=move * MIB, owed_bytes=owed * MIB)
    space = view([report(each) for each in free], reserves=reserves)
    limits = space.limits()
    assert limits.new_data.offset < limits.copies.offset
    assert limits.copies.offset + owed * MIB <= limits.owed_copies.offset
    assert limits.owed_copies.offset + move * MIB <= limits.log.offset
    if limits.new_data.offset <= space.own.offset_end:
        assert space.bytes_short() or space.successors()


def test_only_deliveries_may_use_the_snapshot_reserve_of_inline_timers():
    reserves = Reserves(unit_bytes=16 * MIB, snapshot_bytes=80 * MIB, inline_bytes=77 * MIB)
    space = view([report(100)], reserves=reserves)
    assert space.limits().copies.offset < space.own.offset_end < space.limits().owed_copies.offset


@given(free_space)
def test_a_missing_voter_adds_at_most_the_wanted_space_to_what_is_deleted(free):
    reports = [report(each) for each in (max(free), *free[1:])]
    whole, reduced = view(reports), view(reports[:-1])
    assert whole.bytes_to_delete() == whole.bytes_short()
    assert reduced.bytes_to_delete() <= reduced.bytes_short()
    assert reduced.bytes_to_delete() <= whole.bytes_to_delete() + RESERVES.wanted


def test_without_the_third_voter_messages_go_only_for_a_disk_of_nearly_the_same_size():
    assert view([report(70), report(40)]).bytes_to_delete() == 24 * MIB
    assert view([report(104), report(40)]).bytes_to_delete() == 24 * MIB
    assert view([report(105), report(40)]).bytes_to_delete() == 0
    assert view([report(70), report(0)]).bytes_to_delete() == 0
    assert view([report(70), report(40), report(70)]).bytes_to_delete() == 0


def test_a_replica_without_a_report_is_assumed_to_have_room():
    assert view([report(50), None, None]).bytes_short() == 0
    assert view([report(500), report(50), None]).bytes_short() == 0
    assert view([report(50), report(50), None]).bytes_short() == 14 * MIB


def test_a_deletion_that_followers_have_yet_to_carry_out_is_not_repeated():
    leader = report(500, retained_offset=20 * MIB)
    unaware, waiting = report(50), report(50, retained_offset=20 * MIB, released_bytes=20 * MIB)
    assert view([leader, unaware, waiting]).bytes_short() == 0


def test_a_new_segment_on_equal_disks_moves_no_leadership():
    assert not view(
        [report(40, preallocated_bytes=60 * MIB), report(100), report(100)]
    ).successors()
