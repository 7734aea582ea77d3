"""Reports to the leader on live gRPC consumers and the leases to renew for them."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import pytest

from broker.grpc.lease_renewal import ARRIVAL_S, EXPIRY_S, RECONNECT_GRACE_S, RENEW_S, LiveConsumers
from broker.pop.leases import DisconnectedConsumer, LiveConsumer
from broker.replicated.pop_leases import LeasedRun
from broker.replicated.pop_table import RunKey

FIRST, SECOND = "connection 1", "connection 2"


class Table:
    """A consumer table with one push consumer, `a`, and a manual clock."""

    def __init__(self) -> None:
        self.now_s = 100.0
        self.out = {run(0), run(1)}
        self.holds = True
        self.table = LiveConsumers(lambda _client_id: self.holds, lambda each: each in self.out)
        self.seen()

    def seen(self, connection: str = FIRST, *, is_push: bool = True) -> None:
        self.table.seen("a", connection, self.now_s, is_push=is_push)

    def give(self, *runs: LeasedRun, unwritten_bytes: int = 0) -> Any:
        answer = SimpleNamespace(unwritten_bytes=unwritten_bytes)
        self.table.record_delivered("a", answer, list(runs), self.now_s)
        return answer

    def report(self, after_s: float = 0.0) -> Any:
        self.now_s += after_s
        report = self.table.report("r", self.now_s)
        if report is not None:
            self.table.reported(report, self.now_s)
        return report


def run(start: int) -> LeasedRun:
    return LeasedRun("g", "t", 0, RunKey(start, 5))


@pytest.fixture
def table() -> Table:
    table = Table()
    assert table.report().living == [LiveConsumer("a")]  # it may already have leases
    assert table.report() is None
    return table


def test_messages_still_unacked_after_a_delay_are_reported(table: Table) -> None:
    table.give(run(0))
    table.give(run(1))
    assert table.report(ARRIVAL_S / 2) is None
    table.out.discard(run(1))  # acknowledged
    assert table.report(ARRIVAL_S).living == [LiveConsumer("a", [run(0)])]
    assert table.report(1) is None, "once is enough"


def test_consumer_is_reported_while_it_is_active_and_has_leases(
    table: Table,
) -> None:
    for _ in range(3):
        table.now_s += RENEW_S + 1
        table.seen(is_push=False)
        assert table.report().living == [LiveConsumer("a")]
    table.holds = False
    table.now_s += RENEW_S + 1
    table.seen()
    assert table.report() is None
    table.holds = True
    assert table.report(1) is None, "it is looked at now and then"
    table.now_s += RENEW_S
    table.seen()
    assert table.report().living == [LiveConsumer("a")]
    assert table.report(EXPIRY_S - 2) is None, "it is silent"
    assert table.report(2) is None
    assert len(table.table) == 0


def test_unflushed_response_does_not_count_as_delivered(table: Table) -> None:
    answer = table.give(run(0), unwritten_bytes=10)
    assert table.report(ARRIVAL_S) is None
    answer.unwritten_bytes = 0
    assert table.report(1).living == [LiveConsumer("a", [run(0)])]


def test_disconnected_consumer_expires_and_its_messages_are_returned(
    table: Table,
) -> None:
    table.give(run(0))
    table.table.connection_lost(FIRST, table.now_s)
    assert table.report(RECONNECT_GRACE_S - 1) is None
    report = table.report(1)
    assert (report.gone, report.returned) == (
        [DisconnectedConsumer("a", is_certain=False)],
        [run(0)],
    )
    assert len(table.table) == 0


def test_reconnected_consumer_keeps_its_leases(table: Table) -> None:
    table.give(run(0))
    table.table.connection_lost(FIRST, table.now_s)
    table.now_s += 2
    table.seen(SECOND)
    table.table.connection_lost(FIRST, table.now_s)  # late: the consumer has reconnected
    # Delivery of the last messages is unknown, so they are neither renewed nor released early.
    assert table.report(RECONNECT_GRACE_S) is None
    table.give(run(1))
    assert table.report(ARRIVAL_S).living == [LiveConsumer("a", [run(1)])]


def test_termination_is_certain_and_reported_until_acknowledged(table: Table) -> None:
    table.table.left("a")
    first = table.table.report("r", table.now_s)
    assert first is not None
    assert first.gone == [DisconnectedConsumer("a", is_certain=True)]
    assert table.report() == first, "nobody has taken the first one"
    assert table.report() is None


def test_messages_of_a_lost_response_are_returned(table: Table) -> None:
    runs = [run(0)]
    table.table.record_delivered("a", SimpleNamespace(unwritten_bytes=0), runs, table.now_s)
    table.table.record_undelivered(runs, "a")
    report = table.report(ARRIVAL_S)
    assert (report.living, report.returned) == ([], runs)
    assert table.report(5) is None


def test_simple_and_anonymous_consumers_are_not_tracked() -> None:
    table = LiveConsumers(lambda _client_id: True, lambda _run: True)
    table.seen("simple", FIRST, 0, is_push=False)
    table.seen("", FIRST, 0, is_push=True)
    assert len(table) == 0


def test_lost_connection_affects_only_consumers_last_seen_on_it() -> None:
    table = LiveConsumers(lambda _client_id: False, lambda _run: True)
    for client_id in "abc":
        table.seen(client_id, FIRST, 0, is_push=True)
    table.seen("b", SECOND, 1, is_push=False)
    table.left("c")
    table.connection_lost(FIRST, 2)
    report = table.report("r", 2 + RECONNECT_GRACE_S)
    assert report is not None
    assert report.gone == [
        DisconnectedConsumer("c", is_certain=True),
        DisconnectedConsumer("a", is_certain=False),
    ]
    table.connection_lost(SECOND, 10)
    assert len(table) == 3
