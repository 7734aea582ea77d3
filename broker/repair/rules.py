"""The rules that decide whether a peer's records may replace damaged ones. No I/O.

An entry has the same bytes at the same physical offset on every replica. But a peer may have
another entry at that offset, from another term, so a valid checksum is not enough. See
"Protocol-Aware Recovery for Consensus-Based Storage" (FAST 2018).
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from itertools import takewhile
from typing import NamedTuple

from store.log.raw_records import RecordId, identify
from store.log.record import CHECKSUM_FROM, MAGIC_BYTES, LogEntry

_CHECKSUM = slice(len(MAGIC_BYTES), CHECKSUM_FROM)


class Damage(NamedTuple):
    """A damaged record, and intact records around it, which a peer looks for in its own log.

    Attributes:
        offset: The physical offset at which the damaged record begins.
        before: The record that ends at `offset`, or None.
        after: A later record, or None.
    """

    offset: int
    before: RecordId | None
    after: RecordId | None


class Offer(NamedTuple):
    """A peer's response to a `Damage`.

    Attributes:
        entries: The peer's intact entries from the damaged offset on. Empty if it has none.
        has_before: Whether the peer has `Damage.before`.
        has_after: Whether the peer has `Damage.after`.
        commit_index: The peer's commit index.
        leader_term: The peer's term if it is the leader, and if whatever it did not find is absent
            from its log, and not merely damaged or deleted there. Otherwise 0.
    """

    entries: Sequence[LogEntry]
    has_before: bool
    has_after: bool
    commit_index: int
    leader_term: int


def proven_entries(
    damage: Damage, offer: Offer, commit_index: int, read_local: Callable[[int, int], bytes]
) -> list[LogEntry]:
    """Return the leading entries of an offer that are certainly those that this log had.

    Args:
        damage: The request.
        offer: The response.
        commit_index: This replica's commit index.
        read_local: Returns this replica's unverified bytes, given an offset and a size.
    """

    def is_proven(entry: LogEntry) -> bool:
        offset, record = identify(entry.record).offset, bytes(entry.record)
        # Log Matching: logs that share an entry are equal up to it. Leader Append-Only: a log with
        # an entry of a term also has the earlier entries of that term.
        after = damage.after
        if after and offset < after.offset and (offer.has_after or entry.term == after.term):
            return True
        # State Machine Safety: all replicas commit the same entries.
        if entry.index <= min(commit_index, offer.commit_index):
            return True
        # The checksum has survived, or one bit of it is all that differs. Equal bytes after it are
        # no proof: a flipped bit in the term can make them those of another entry.
        local = read_local(offset, len(record))
        differing = int.from_bytes(local[_CHECKSUM]) ^ int.from_bytes(record[_CHECKSUM])
        return not differing or (
            differing.bit_count() == 1 and local[CHECKSUM_FROM:] == record[CHECKSUM_FROM:]
        )

    return list(takewhile(is_proven, offer.entries))


def follow_peer(
    damage: Damage, offer: Offer, term: int, may_have_had: Callable[[LogEntry], bool]
) -> int | list[LogEntry] | None:
    """Decide about a damaged end of the log without a leader. See `follow_leader`.

    A peer's log prevails up to an entry that is committed, or that the leader of `term` created.
    If this log had other entries there, they were not committed in any term up to `term`, and this
    replica has acknowledged nothing in a later one.
    """
    # An intact later record could follow another entry than the peer's.
    if damage.after is not None or not offer.has_before:
        return None
    entries = list(offer.entries)
    while entries and entries[-1].index > offer.commit_index and entries[-1].term != term:
        entries.pop()
    if not entries:
        return None
    return list(takewhile(may_have_had, entries)) or damage.offset


def follow_leader(
    damage: Damage, offer: Offer, term: int, may_have_had: Callable[[LogEntry], bool]
) -> int | list[LogEntry] | None:
    """Decide about damaged entries that no peer could prove, by Leader Completeness.

    A leader has every committed entry, so an entry that it lacks can be deleted. Where nothing is
    left of an entry, the leader's entry at that place is the only one that can be committed.

    Args:
        damage: The request. Its `after` is the first intact record in the rest of the log.
        offer: The response.
        term: This replica's stored term. It must not vote or acknowledge until it is repaired.
        may_have_had: Whether this replica may have stored an entry before the damage.

    Returns:
        The offset at which to truncate the log, or the entries to write at the damaged offset, or
        None if the offer decides nothing.
    """
    # A leader of an earlier term may lack entries that this replica has helped to commit.
    if offer.leader_term < max(term, 1) or offer.has_after:
        return None
    if damage.after is not None:
        return damage.after.offset
    if damage.before is None:
        return None
    entries = list(takewhile(may_have_had, offer.entries)) if offer.has_before else []
    return entries or damage.offset
