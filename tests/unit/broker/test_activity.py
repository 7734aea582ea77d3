"""What a broker remembers of who took what."""

from broker.replicated.pop_table import RunKey
from broker.runtime.consumer_activity import Activity, QueueOf

QUEUE = QueueOf("g", "t", 0)


def test_who_popped_a_run_is_known():
    activity = Activity()
    activity.popped(QUEUE, RunKey(5, 100), "client")
    assert activity.holder(QUEUE, RunKey(5, 100)) == "client"
    assert activity.holder(QUEUE, RunKey(5, 101)) == ""


def test_only_another_offset_is_a_movement():
    activity = Activity()
    activity.committed(QUEUE, 3, 1000)  # where it was before is not known
    assert activity.moved_ms(QUEUE) == 0
    activity.committed(QUEUE, 4, 2000)
    activity.committed(QUEUE, 4, 3000)
    assert activity.moved_ms(QUEUE) == 2000


def test_the_oldest_goes_first():
    activity = Activity(taken_max=2, moves_max=2)
    for start in range(3):
        activity.popped(QUEUE, RunKey(start, 1), f"client-{start}")
    holders = [activity.holder(QUEUE, RunKey(start, 1)) for start in range(3)]
    assert holders == ["", "client-1", "client-2"]
