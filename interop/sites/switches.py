"""A planned switch there and back, and the loss and return of a site, under one load."""

from __future__ import annotations

import base64
import json
import time
from collections import Counter, defaultdict
from collections.abc import Collection, Iterable
from itertools import pairwise
from pathlib import Path
from typing import Final, NamedTuple

from dledger import AsyncAdmin, MessageQueue, ReceivedMessage
from interop.sites.cluster import APPS, EAST, GROUPS, QUEUES_PER_GROUP, WEST, Cluster, wait_for
from interop.sites.events import NAME, Event, lane_of, now_ms, number_of
from interop.sites.load import CONSUMERS, ORDERED, TOPICS, Load
from interop.sites.report import Report, some
from jepsen_tests.hosts.network import CONTROL
from jepsen_tests.hosts.shell import HarnessError

PAUSE_MAX_S: Final = 2.0
# RocketMQ's clients refresh their routes every 30 s, so a pause can begin that long after a switch.
OBSERVE_S: Final = 35.0
# Longer than the consumers' commit interval, so that commits are lost as well as messages.
CUT_S: Final = 8.0


class Stored(NamedTuple):
    """A message in a queue."""

    name: str
    queue: str
    offset: int


class Position(NamedTuple):
    """A consumer group's committed offset in a queue, and the end of that queue."""

    committed: int
    end: int


Positions = dict[tuple[str, str], Position]  # by consumer group and queue


class Switches:
    """The scenario, whose steps must run in order."""

    def __init__(self, cluster: Cluster, report: Report) -> None:
        """Start the servers and the clients, and wait until every client is at work."""
        self._cluster = cluster
        self._report = report
        report.step("switches: starting the cluster and the clients")
        cluster.start(EAST, WEST)
        cluster.create_topics(*TOPICS.values())
        queues = ";".join(f"{group}:{QUEUES_PER_GROUP}" for group in GROUPS)
        for kind in ("python", "java"):
            cluster.command("topic", "order", TOPICS[kind], "--queues", queues)
        cluster.wait_standbys(WEST)
        self._load = Load(cluster, cluster.directory / "clients")
        self._wait_flowing()
        wait_for("every consumer group has committed", self._has_committed)

    # --- steps ------------------------------------------------------------------------------------

    def planned(self) -> None:
        """Switch to the west and back."""
        self._planned_switch(WEST, EAST)
        self._planned_switch(EAST, WEST)
        self._report.step("checking the messages of the planned switches")
        acknowledged = self._names("sent")
        stored = self._check_delivery(acknowledged, EAST)
        self._check_stored_order(stored)
        consumed = self._load.events("consumed")
        for group in ORDERED:
            first = dict.fromkeys(event.name for event in consumed if event.group == group)
            late = _out_of_order(name for name in first if name in acknowledged)
            self._report.check(not late, f"{group} consumed out of order: {some(late)}")
        counts = Counter((event.group, event.name) for event in consumed)
        repeats = Counter(group for (group, _), count in counts.items() if count > 1)
        self._report.note(f"delivered more than once: {dict(repeats) or 0}")

    def forced(self) -> None:
        """Lose the east, continue in the west, bring the east back and return to it."""
        cluster, report, sites = self._cluster, self._report, self._cluster.sites
        earlier = self._positions(EAST)
        time.sleep(2.0)  # far more than a healthy standby's lag
        report.step(f"cutting the link for {CUT_S:g} s, then killing the east")
        sites.cut((EAST, WEST), (APPS, WEST))
        at_cut = self._positions(EAST)
        time.sleep(CUT_S)
        # The clients stay cut off from the west until its offsets have been read.
        sites.cut((EAST, WEST), (APPS, WEST), (APPS, EAST), (CONTROL, EAST))
        cluster.kill(EAST)
        killed_ms = now_ms()
        results = cluster.switch(WEST, "--force", "--yes")
        report.step(f"the forced switch has ended {_since(killed_ms)} after the kill")
        report.check(all(each["forced"] and each["kept"] for each in results), "force was needed")
        for each in results:
            if time_ms := (each["kept"] or {}).get("time_ms"):
                age_s = (killed_ms - time_ms) / 1000
                report.note(f"{each['name']} kept the log until {age_s:.1f} s before the kill")
        kept = self._positions(WEST)
        # The first message of a queue now has the base of its broker group as its offset.
        bases = {each.queue: each.offset for each in reversed(self._read(WEST))}
        odd = [
            f"{key}: {kept.get(key)}"
            for key, before in earlier.items()
            if key not in kept
            or not before.committed <= kept[key].committed - bases[key[1]] <= at_cut[key].committed
        ]
        report.check(not odd, f"offsets that are not those from the time of the cut: {some(odd)}")
        resumed_ms = now_ms()
        sites.cut((EAST, WEST), (APPS, EAST), (CONTROL, EAST))
        self._wait_flowing()
        self._report_resumption(resumed_ms)
        acknowledged = self._names("sent")
        from_east = {each.name for each in self._load.events("sent") if each.ended < resumed_ms}
        stored = self._read(WEST)
        missing = acknowledged - {each.name for each in stored}
        report.check(missing <= from_east, f"lost after the switch: {some(missing - from_east)}")
        self._check_stored_order(stored)
        self._wait_consumed(stored)
        self._check_continuation(stored, kept, resumed_ms)

        report.step("bringing the east back")
        sites.cut()
        cluster.start(EAST)
        cluster.wait_standbys(EAST)
        report.check(True, "the replicas in the east are standbys, and have caught up")
        exported = self._check_exports(missing, from_east, {each.name for each in stored})
        self._planned_switch(EAST, WEST)
        report.step("checking all messages, including those that were sent again")
        self._check_delivery(self._names("sent") | exported, EAST, repeatable=exported - missing)

    def finish(self) -> None:
        """Check that no process has ended by itself, and stop all."""
        ended = [*self._load.ended(), *self._cluster.failures().values()]
        self._report.check(not ended, f"processes that ended by themselves: {some(ended)}")
        self._load.close()
        self._cluster.close()

    def _planned_switch(self, site: str, former: str) -> None:
        report, began_ms = self._report, now_ms()
        report.step(f"planned switch to the {site}")
        results = self._cluster.switch(site)
        voters = {name for each in results for name in each["voters"]}
        report.check(
            voters == {*self._cluster.replica_ids(site)}
            and not any(each["forced"] for each in results),
            f"the {site} has all votes after {_since(began_ms)}",
        )
        self._cluster.wait_standbys(former)
        time.sleep(OBSERVE_S)
        ended_ms = now_ms()
        self._wait_flowing()
        sent, failed, consumed = map(self._load.events, ("sent", "failed", "consumed"))
        for kind in TOPICS:
            pause_s = _longest_pause_s(_of_kind(sent, kind), began_ms, ended_ms)
            errors = [each.why for each in _of_kind(failed, kind) if each.ended >= began_ms]
            report.check(
                pause_s <= PAUSE_MAX_S,
                f"{kind} producer: longest pause {pause_s:.2f} s; failed sends: {some(errors, 1)}",
            )
        for group in CONSUMERS:
            own = [each for each in consumed if each.group == group]
            pause_s = _longest_pause_s(own, began_ms, ended_ms)
            report.note(f"consumer group {group}: longest pause {pause_s:.2f} s")

    # --- checks -----------------------------------------------------------------------------------

    def _check_delivery(
        self, expected: set[str], site: str, repeatable: Collection[str] = ()
    ) -> list[Stored]:
        """Check that these messages are stored once and are consumed. Return all stored ones."""
        stored = self._read(site)
        counts = Counter(each.name for each in stored)
        lost = expected - counts.keys()
        twice = [name for name, count in counts.items() if count > 1 and name not in repeatable]
        self._report.check(not lost, f"missing of {len(expected)} messages: {some(lost)}")
        self._report.check(not twice, f"stored twice: {some(twice)}")
        self._wait_consumed(stored)
        return stored

    def _check_stored_order(self, stored: list[Stored]) -> None:
        acknowledged = self._names("sent")
        keyed = [each for each in stored if each.name in acknowledged and _kind(each) != "celery"]
        late = _out_of_order(each.name for each in keyed)
        places = Counter(lane for lane, _ in {(lane_of(each.name), each.queue) for each in keyed})
        late += [f"{lane} is in {count} queues" for lane, count in places.items() if count > 1]
        self._report.check(not late, f"stored out of order: {some(late)}")

    def _wait_consumed(self, stored: list[Stored]) -> None:
        def unconsumed() -> list[str]:
            seen = {(each.group, each.name) for each in self._load.events("consumed")}
            return [
                f"{each.name} by {group}"
                for each in stored
                for group, kind in CONSUMERS.items()
                if _kind(each) == kind and (group, each.name) not in seen
            ]

        try:
            wait_for("all are consumed", lambda: not unconsumed(), 60.0)
        except HarnessError:
            self._report.check(False, f"not consumed: {some(unconsumed())}")
        else:
            self._report.check(True, f"all {len(stored)} are consumed by each of their groups")

    def _check_continuation(self, stored: list[Stored], kept: Positions, resumed_ms: int) -> None:
        """Check that each consumer group got exactly the messages from its kept offsets on."""
        consumed = self._load.events("consumed")
        for group, kind in CONSUMERS.items():
            own = [each for each in consumed if each.group == group]
            before = {each.name for each in own if each.ended < resumed_ms}
            after = {each.name for each in own if each.ended >= resumed_ms}
            early, skipped, repeated = [], [], 0
            for each in (each for each in stored if _kind(each) == kind):
                position = kept[group, each.queue]
                # Celery acknowledges single tasks, also beyond the committed offset.
                is_done = group == "celery" and each.offset < position.end and each.name in before
                if each.offset < position.committed:
                    early += [each.name] if each.name in after else []
                elif each.name not in after and not is_done:
                    skipped.append(each.name)
                repeated += each.name in before and each.name in after
            self._report.check(
                not early and not skipped,
                f"{group} continued from the standby's offsets: {repeated} delivered again, "
                f"from before the offsets {some(early)}, skipped {some(skipped)}",
            )

    def _check_exports(self, missing: set[str], from_east: set[str], stored: set[str]) -> set[str]:
        """Compare the exports with the missing messages, recover them and return their names."""
        report, directory = self._report, self._cluster.directory
        files = sorted(directory.glob(f"*-{EAST}-*/exported-*/*.jsonl"))
        own = [path for path in files if path.stem in TOPICS.values()]
        exported = {name for path in own for name in _names_in(path)}
        kinds = dict(Counter(name.partition("-")[0] for name in missing))
        report.check(kinds.keys() == TOPICS.keys(), f"acknowledged and missing: {kinds}")
        report.check(missing <= exported, f"missing but not exported: {some(missing - exported)}")
        surplus = exported & from_east - missing
        report.check(not surplus, f"exported and acknowledged but not missing: {some(surplus)}")
        unknown = exported - from_east
        report.note(
            f"exported with an unknown outcome: {len(unknown)}, of which a retry has stored "
            f"{len(unknown & stored)} in the west"
        )
        if others := sorted({path.stem for path in files} - {*TOPICS.values()}):
            report.note(f"also exported: {', '.join(others)}")
        report.step("recovering the lost messages")
        first, second = (self._cluster.recover() for _ in range(2))
        report.check(first["sent"] >= len(missing), f"site recover has sent {first['sent']}")
        report.check(second["sent"] == second["duplicates"] == 0, "a second run sends nothing")
        return exported

    def _report_resumption(self, since_ms: int) -> None:
        for title, kind in (("producers", "sent"), ("consumer groups", "consumed")):
            first: dict[tuple[str, str], int] = {}
            for each in self._load.events(kind):
                if each.ended >= since_ms:
                    client = each.group or each.name.partition("-")[0]
                    first.setdefault((client, lane_of(each.name)), each.ended - since_ms)
            last = dict(sorted(((key[0], ms) for key, ms in first.items()), key=lambda it: it[1]))
            times = ", ".join(f"{client} {ms / 1000:.1f} s" for client, ms in last.items())
            self._report.note(f"{title} were back after: {times}")

    # --- observations -----------------------------------------------------------------------------

    def _names(self, kind: str) -> set[str]:
        return {event.name for event in self._load.events(kind)}

    def _wait_flowing(self) -> None:
        """Wait until each consumer group has consumed a new message of every lane."""
        since_ms = now_ms()

        def is_flowing() -> bool:
            events = self._load.events("sent", "failed", "consumed")
            lanes = {lane_of(each.name) for each in events}
            new = {each.name for each in events if each.event == "sent" and each.ended > since_ms}
            seen = {(each.group, lane_of(each.name)) for each in events if each.name in new}
            wanted = [(group, _of_prefix(lanes, kind)) for group, kind in CONSUMERS.items()]
            return all(own and all((group, lane) in seen for lane in own) for group, own in wanted)

        wait_for("every client sends and consumes", is_flowing)

    def _has_committed(self) -> bool:
        return len(self._positions(EAST)) == len(CONSUMERS) * len(GROUPS) * QUEUES_PER_GROUP

    def _positions(self, site: str) -> Positions:
        async def ask(admin: AsyncAdmin) -> Positions:
            return {
                (group, _queue_name(each.queue)): Position(each.consumer_offset, each.broker_offset)
                for group, kind in CONSUMERS.items()
                for each in await admin.consumer_progress(group, TOPICS[kind])
            }

        return self._cluster.admin(ask, site)

    def _read(self, site: str) -> list[Stored]:
        return [
            Stored(_name_in(it.body), _queue_name(it), it.queue_offset)
            for it in self._cluster.read(TOPICS.values(), site)
        ]


def _kind(message: Stored) -> str:
    return message.name.partition("-")[0]


def _of_kind(events: Iterable[Event], kind: str) -> list[Event]:
    return [event for event in events if event.name.startswith(kind)]


def _of_prefix(names: Iterable[str], prefix: str) -> list[str]:
    return [name for name in names if name.startswith(prefix)]


def _queue_name(queue: MessageQueue | ReceivedMessage) -> str:
    return f"{queue.broker_name}:{queue.queue_id}"


def _name_in(body: bytes) -> str:
    if found := NAME.search(body.decode("latin-1")):
        return found.group()
    raise HarnessError(f"a message has no name: {body!r}")


def _names_in(path: Path) -> list[str]:
    lines = map(json.loads, path.read_text(encoding="utf-8").splitlines())
    return [
        _name_in(line["body"].encode() if "body" in line else base64.b64decode(line["body_base64"]))
        for line in lines
    ]


def _out_of_order(names: Iterable[str]) -> list[str]:
    """Return the messages that come after a later one of their lane."""
    late, highest = [], dict[str, int]()
    for name in names:
        if number_of(name) < highest.get(lane_of(name), 0):
            late.append(name)
        else:
            highest[lane_of(name)] = number_of(name)
    return late


def _longest_pause_s(events: Iterable[Event], began_ms: int, ended_ms: int) -> float:
    """Return the longest time between two events of one lane that overlaps a period."""
    times = defaultdict(list)
    for event in events:
        times[lane_of(event.name)].append(event.ended)
    gaps = (pair for lane in times.values() for pair in pairwise(sorted(lane)))
    return max(end - start for start, end in gaps if end > began_ms and start < ended_ms) / 1000


def _since(time_ms: int) -> str:
    return f"{(now_ms() - time_ms) / 1000:.1f} s"
