"""The rules for data that is never deleted early: how much of the disk it may take. No I/O.

Such data stops at two thirds of the space. The rest keeps other topics running, and bounds how
often it is moved. But consuming a backlog often writes more of it, so two exceptions keep a
pipeline from blocking itself:

* The *outputs* of consumers may go further than the sends that built the backlog.
* Each holder of such data has a small *allowance*, which it can use beyond the share. The last
  stage of a pipeline empties its topic, so the stage before it can write, and so on.

Exchanges, retries and dead letters copy messages that were already accepted. Copies stop last,
because an original that waits keeps all later messages of its queue on the disk. They must stop
too: leases and offsets take room in the log, which is reclaimed by moving all kept data.

A *holder* is a topic that is kept until consumed, all delayed messages, all open transactions, or
all retries and dead letters.

Between two thirds and three quarters of the space, `broker.messages.fair_share` decides by topic,
counting its backlog, delayed messages and transactions. Only the largest stop at two thirds.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Final, NamedTuple

from broker.append.disk_space import UNLIMITED
from broker.messages.fair_share import Holdings
from broker.replicated.transaction_table import COPY_AMPLIFICATION

SHARE: Final = 2 / 3
OUTPUT_SHARE: Final = 5 / 6
ALLOWANCE_SHARE: Final = 1 / 12  # of all holders together
FAIR_SHARE: Final = OUTPUT_SHARE - ALLOWANCE_SHARE  # so producers leave room for outputs
COPY_SHARE: Final = OUTPUT_SHARE + ALLOWANCE_SHARE  # the most that accepted sends can take

# These holders cannot be mistaken for topics, whose names have no spaces.
DELAYED: Final = "delayed messages"
TRANSACTIONS: Final = "open transactions"
FAILED: Final = "retries and dead letters"
FAILURE_HOLDERS: Final = (FAILED, DELAYED)  # a retry is a delayed message until it is due


class Baseline(NamedTuple):
    """The leader's running totals at a measurement. They show the growth since then."""

    term: int
    offset_end: int
    kept_bytes: int
    delayed_bytes: int


@dataclass(frozen=True)
class KeptShare:
    """A measurement of the data that is never deleted early.

    Attributes:
        usable_bytes: The size to which the log can grow before the disks are short.
        total_bytes: The size of all such data, including retries, dead letters and ids.
        holders: The size of each holder's part.
        baseline: None before the first measurement.
    """

    usable_bytes: int = UNLIMITED
    total_bytes: int = 0
    holders: Mapping[str, int] = field(default_factory=dict)
    baseline: Baseline | None = None

    @property
    def is_full(self) -> bool:
        """Whether producers have used up their share."""
        return self._exceeds(SHARE)

    def accepts(self, holder: str, *, is_output: bool = False, added_bytes: int = 0) -> bool:
        """Return whether a holder may grow, after it has by `added_bytes` since the measurement."""
        if self.usable_bytes <= 0 and not is_output:  # an allowance of zero bytes holds no send
            return not self._exceeds(SHARE, added_bytes)
        return self._may_grow(holder, OUTPUT_SHARE if is_output else SHARE, added_bytes)

    def accepts_send(self, holder: str, topic: str, topics: Holdings, own_bytes: int = 0) -> bool:
        """Return whether a producer's send fits its topic's fair share or its holder's allowance.

        `own_bytes` belong to the topic and are in `total_bytes`, but not in `topics`.
        """
        used, limit = self.total_bytes - own_bytes, int(FAIR_SHARE * self.usable_bytes)
        if not self.is_full or topics.shortage(topic, max(1, own_bytes), used, limit) is None:
            return True
        held_bytes = max(self.holders.get(holder, 0), topics.by_topic.get(topic, 0))
        return held_bytes + own_bytes < self._allowance_bytes

    def has_room_for(self, appended_bytes: int) -> bool:
        """Return whether the producers' share holds so much more log, whatever is in it."""
        return not self._exceeds(SHARE, 2 * COPY_AMPLIFICATION * appended_bytes)

    def accepts_copies(self, holders: Sequence[str], copied_bytes: int) -> bool:
        """Return whether holders may grow by copies, after `copied_bytes` of unmeasured ones."""
        return all(self._may_grow(holder, COPY_SHARE, copied_bytes) for holder in holders)

    def _may_grow(self, holder: str, share: float, added_bytes: int = 0) -> bool:
        if not self._exceeds(share, added_bytes):
            return True
        return self.holders.get(holder, 0) + added_bytes <= self._allowance_bytes

    @property
    def _allowance_bytes(self) -> float:
        return ALLOWANCE_SHARE * max(0, self.usable_bytes) / max(1, len(self.holders))

    def _exceeds(self, share: float, added_bytes: int = 0) -> bool:
        return self.total_bytes + added_bytes > max(0, share * self.usable_bytes)


def room_bytes(kept: KeptShare) -> int:
    """Return what is left of the producers' share, for messages from another broker group.

    They get no allowance, because they are safe where they are.
    """
    return max(0, int(SHARE * kept.usable_bytes) - kept.total_bytes)


def delayed_room_bytes(size_bytes: int) -> int:
    """Return the room that delayed messages take. The space for their delivery is not usable."""
    return size_bytes + int(SHARE * size_bytes)


def grown(kept: KeptShare, stored_bytes: int, delayed_bytes: int) -> KeptShare:
    """Return the measurement as it would be with these messages."""
    if (baseline := kept.baseline) is not None:
        baseline = baseline._replace(
            kept_bytes=baseline.kept_bytes + stored_bytes + delayed_bytes,
            delayed_bytes=baseline.delayed_bytes + delayed_bytes,
        )
    return replace(
        kept,
        baseline=baseline,
        usable_bytes=kept.usable_bytes - delayed_bytes,
        total_bytes=kept.total_bytes + stored_bytes + delayed_bytes,
    )
