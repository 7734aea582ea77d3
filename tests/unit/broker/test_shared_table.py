"""Tests that no team pushes a smaller team's entries out of a replica's bounded tables."""

import itertools

import pytest

from broker.activity import dropped_duplicates, job_statistics, statistics
from broker.activity.consumer_activity import Activity, GroupQueue
from broker.clients import crash_table
from broker.consumers import member_history
from broker.messages.shared_table import SharedTable
from broker.replicated.pop_table import RunKey
from dledger.member_events import Change
from tests.support.clocks import ManualClock

LIMIT = 4


def team_of(name):
    return name.partition("-")[0]


def test_the_largest_team_loses_its_least_recently_written_entry():
    evicted = []
    table = SharedTable(LIMIT, team_of, lambda *entry: evicted.append(entry))
    for number, name in enumerate(
        ["shop-1", "ads-1", "ads-2", "ads-3", "ads-1", "ads-4", "shop-2"]
    ):
        table.put(name, name, number)
    assert evicted == [("ads-2", 2), ("ads-3", 3)]
    assert (sorted(table), table.lost_count) == (["ads-1", "ads-4", "shop-1", "shop-2"], 2)


def test_an_offer_displaces_only_a_larger_team():
    table = SharedTable(LIMIT, team_of)
    names = [*(f"ads-{n}" for n in range(5)), *(f"shop-{n}" for n in range(3)), "ads-3"]
    refused = [name for name in names if not table.offer(name, name, 0)]
    assert (refused, sorted(table)) == (["ads-4", "shop-2"], ["ads-2", "ads-3", "shop-0", "shop-1"])


def traffic():
    table = statistics.Statistics(0.0, 0, team_of, keys_max=LIMIT)
    return lambda name: table.stored(name, 1, 1, 0.0), table.topic


def pull_offsets():
    table = statistics.Statistics(0.0, 0, team_of)
    return lambda it: table.record_pull_offset(it, 1, 0, 7), lambda it: table.pull_offset(it, 1, 0)


def outcomes():
    table = job_statistics.JobStatistics(ManualClock(), team_of)
    return lambda name: table.finished(name, 1), lambda name: table.of(name).total.succeeded


def pops():
    table = Activity(team_of, pops_max=LIMIT)
    return lambda it: table.popped(GroupQueue(it, "t", 0), RunKey(0, 1), 1, "c"), table.pops_of


def members():
    table = member_history.MemberHistories(itertools.count().__next__, team_of)
    return lambda it: table.record(it, Change.CLOSED, "c", ""), lambda it: table.of(it).events


def duplicates():
    table = dropped_duplicates.DroppedDuplicates(team_of)
    duplicate = type("Duplicate", (), {"dedup_id": "", "message_id": ""})
    return lambda name: table.add(name, [duplicate]), table.find


def owners():
    table = crash_table.CrashTable(team_of)
    return (
        lambda name: table.claim(crash_table.QueueKey(name, "t", 1, 0), 9, range(1), 0),
        lambda name: table.owner(crash_table.QueueKey(name, "t", 1, 0)),
    )


@pytest.mark.parametrize(
    "make", [traffic, pull_offsets, outcomes, pops, members, duplicates, owners]
)
def test_a_team_keeps_its_entries_before_and_after_another_fills_a_table(monkeypatch, make):
    monkeypatch.setattr(statistics, "PULL_OFFSETS_MAX", LIMIT)
    monkeypatch.setattr(job_statistics, "GROUPS_MAX", LIMIT)
    monkeypatch.setattr(member_history, "EVENTS_MAX", LIMIT)
    monkeypatch.setattr(dropped_duplicates, "TOTAL_MAX", LIMIT)
    monkeypatch.setattr(crash_table, "QUEUES_MAX", LIMIT)
    write, read = make()
    names = ["shop-early", *(f"ads-{n}" for n in range(3 * LIMIT)), "shop-late"]
    for name in names:
        write(name)
    kept = [name for name in names if read(name)]
    assert (kept[0], kept[-1], len(kept)) == ("shop-early", "shop-late", LIMIT)
