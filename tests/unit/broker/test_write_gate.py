"""Tests for the write gate, which rejects writes and names the reason."""

import pytest

from broker.append.disk_space import DiskReport, GroupSpace, Limit, Limits, Reserves
from broker.append.write_gate import LAST_BYTES, WriteGate
from dledger.errors import (
    DiskFullError,
    FlowControlError,
    NotLeaderError,
)


class Leadership:
    is_serving = True
    leader_id = "a-1"
    term = 7
    pending_bytes = 0
    is_log_full = False
    full_replicas: tuple[str, ...] = ()


def test_the_gate_names_the_reason_for_rejecting_a_write():
    raft = Leadership()
    gate = WriteGate(raft, disk_free_min_bytes=100, pending_bytes_max=50)
    gate.check()
    raft.pending_bytes = 50
    with pytest.raises(FlowControlError, match=r"pending_bytes_max = 50"):
        gate.check()
    raft.pending_bytes = 0
    gate.observe_disk(99)
    assert gate.is_disk_full
    with pytest.raises(DiskFullError, match="99 bytes are free"):
        gate.check_new_data()
    gate.observe_disk(100)
    gate.check_new_data()
    raft.full_replicas = ["a-2", "a-3"]
    assert gate.is_disk_full
    with pytest.raises(DiskFullError, match="no room for more at a-2, a-3"):
        gate.check()
    raft.full_replicas = []
    raft.is_serving = False
    with pytest.raises(NotLeaderError, match="a-1"):
        gate.check()


@pytest.mark.parametrize(
    ("end", "is_log_full", "accepted"),
    [
        (40, False, ["optional", "new data", "copy", "owed copy", "ack"]),
        (99, False, ["new data", "copy", "owed copy", "ack"]),
        (100, False, ["copy", "owed copy", "ack"]),
        (191, False, ["owed copy", "ack"]),
        (241, False, ["ack"]),
        (299, True, ["ack"]),
        (300, True, []),
    ],
)
def test_a_filling_disk_refuses_new_data_first_and_acks_last(end, is_log_full, accepted):
    raft = Leadership()
    raft.full_replicas = ["a-1"] if is_log_full else []
    gate = WriteGate(raft, disk_free_min_bytes=1, pending_bytes_max=1, log_end=lambda: end)
    gate.limits = Limits(*map(Limit, (50, 100, 200, 250, 300 + LAST_BYTES)))
    checks = {
        "new data": gate.check_new_data,
        "optional": lambda: gate.check_optional("work", 10),
        "copy": lambda: gate.check_messages(10),
        "owed copy": lambda: gate.check_messages(10, is_owed=True),
        "ack": gate.check,
    }
    for kind, check in checks.items():
        if kind in accepted:
            check()
        else:
            with pytest.raises(DiskFullError):
                check()


@pytest.mark.parametrize(("free_bytes", "is_reached"), [(122, False), (121, True)])
def test_the_maintenance_reserve_includes_the_snapshot_of_inline_timers(free_bytes, is_reached):
    reserves = Reserves(unit_bytes=16, snapshot_bytes=80, inline_bytes=77, move_bytes=10)
    own = DiskReport(free_bytes=free_bytes, offset_end=0, retained_offset=0, preallocated_bytes=0)
    gate = WriteGate(Leadership(), disk_free_min_bytes=16, pending_bytes_max=1)
    gate.limits = GroupSpace(own_id="a", own=own, peers={}, majority=1, reserves=reserves).limits()
    assert gate.is_in_maintenance_reserve == is_reached
    gate.check_messages(10, is_owed=True)
