"""Pull consumers that use offsets long after they got them, also across a switch or a restore."""

from __future__ import annotations

import contextlib
from collections import deque
from random import Random
from typing import Final

from dledger.client.consumer.pull_consumer import AsyncPullConsumer
from dledger.errors import DLedgerError
from dledger.message import ReceivedMessage
from dledger.model import MessageQueue
from jepsen_tests.sim.application.cluster import SimulatedCluster
from jepsen_tests.sim.application.draft import Draft
from jepsen_tests.sim.application.ledger.journal import Seek
from jepsen_tests.sim.application.payloads import id_of
from jepsen_tests.sim.application.scenario import Group, StartMember

_SEEKS: Final = 0.3  # of the pulls


def draw(draft: Draft) -> None:
    """Usually add a pull consumer that keeps its own offsets, commits late, or both."""
    random = draft.random
    if random.random() < 0.3:
        return
    keeps_offsets = random.random() < 0.5
    group = Group(
        name=f"pull-{len(draft.groups) + 1}",
        kind="pull",
        members=((random.choice([it.name for it in draft.topics if it.name != "logs"]),),),
        keeps_offsets=keeps_offsets,
        commit_delay_s=random.choice((0.0, 6.0) if keeps_offsets else (2.0, 6.0)),
        crashes=random.choice((0.0, 0.2)),
    )
    draft.groups.append(group)
    draft.add(StartMember, at_s=0.0, group=group.name)


class OwnOffsets:
    """The offsets in a member's own database, which no switch or restore of the brokers affects."""

    def __init__(self, cluster: SimulatedCluster, group: Group, random: Random) -> None:
        self._cluster = cluster
        self._group = group
        self._random = random
        self._positions: dict[MessageQueue, int] = {}
        self._bookmarks: dict[MessageQueue, list[tuple[int, str, float]]] = {}  # offset, id, time
        self._commits: deque[tuple[float, MessageQueue, int]] = deque()  # each with its due time

    def resume(self, consumer: AsyncPullConsumer) -> None:
        """Seek a new consumer to the stored positions. The former one's commits are not sent."""
        self._commits.clear()
        for queue, offset in self._positions.items():
            consumer.seek(queue, offset)

    def processed(self, queue: MessageQueue, message: ReceivedMessage) -> None:
        """Store the offset of a message, and the position after it."""
        if self._group.keeps_offsets:
            self._positions[queue] = message.queue_offset + 1
            bookmark = message.queue_offset, id_of(message.body), self._cluster.journal.now()
            self._bookmarks.setdefault(queue, []).append(bookmark)

    async def commit(self, consumer: AsyncPullConsumer, queue: MessageQueue) -> bool:
        """Send the commits that are due, and return whether one was behind the position."""
        now, position = self._cluster.journal.now, await consumer.position(queue)
        self._commits.append((now() + self._group.commit_delay_s, queue, position))
        due = {}
        while self._commits and self._commits[0][0] <= now():
            _, each, offset = self._commits.popleft()
            due[each] = offset
        for each, offset in due.items():
            await consumer.commit(each, offset)
        return due.get(queue, position) != position

    async def look_back(self, consumer: AsyncPullConsumer, queue: MessageQueue) -> None:
        """At times, seek to the stored offset of a message, and record what is there now."""
        if queue not in self._bookmarks or self._random.random() >= _SEEKS:
            return
        cluster, position = self._cluster, await consumer.position(queue)
        offset, wanted, read_s = self._random.choice(self._bookmarks[queue])
        consumer.seek(queue, offset)
        with contextlib.suppress(DLedgerError):
            for message in await consumer.pull(queue, count_max=1, timeout_s=0):
                cluster.record_offset(queue, message.queue_offset, found := id_of(message.body))
                stored, now_s = cluster.position(queue, offset), cluster.journal.now()
                cluster.journal.seeks.append(Seek(stored, wanted, read_s, found, now_s))
        consumer.seek(queue, position)
