"""Tests for the broker's record of consumer activity: pops and offset commits."""

from broker.activity.consumer_activity import Activity, GroupQueue
from broker.replicated.pop_table import RunKey

QUEUE = GroupQueue("g", "t", 0)


def test_the_client_that_popped_a_run_is_recorded():
    activity = Activity()
    activity.popped(QUEUE, RunKey(5, 100), 5, "client")
    [pop] = activity.pops_in(QUEUE, RunKey(5, 100))
    assert pop.client_id == "client"
    assert [offset for offset in range(10) if pop.holds(offset)] == [5, 7]
    assert activity.pops_in(QUEUE, RunKey(5, 101)) == []


def test_only_a_changed_offset_counts_as_progress():
    activity = Activity()
    activity.committed(QUEUE, 3, 1000)  # the previous offset is unknown
    assert activity.moved_ms(QUEUE) == 0
    activity.committed(QUEUE, 4, 2000)
    activity.committed(QUEUE, 4, 3000)
    assert activity.moved_ms(QUEUE) == 2000


def test_the_oldest_record_is_evicted_first():
    activity = Activity(pops_max=2, moves_max=2)
    for start in range(3):
        activity.popped(QUEUE, RunKey(start, 1), 1, f"client-{start}")
    assert [pop.client_id for pop in activity.pops_of("g")[QUEUE]] == ["client-2", "client-1"]
