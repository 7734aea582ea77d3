"""Who the members are, who takes the catalog over, and in which epoch. No I/O."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping, Set
from dataclasses import dataclass, field
from typing import Final

import msgspec

from broker.replicated.catalog_table import Rows, read_rows
from dledger.catalog import NO_EPOCH, Change, Epoch, MemberState, Status

MEMBER: Final = "member/"

type Members = Mapping[str, MemberState]


class MemberRow(msgspec.Struct, frozen=True):
    """The value of a member's row."""

    state: MemberState


@dataclass(frozen=True, kw_only=True)
class Directory:
    """What the nameservers state about the broker groups.

    Attributes:
        registered: Those with a running replica.
        led: Those with a leader.
        listed: Those that are registered or remembered.
        marks: Those that were retired or forgotten.
        has_majority: Whether a majority of the nameservers responded, and lists the asking member.
    """

    registered: Set[str] = frozenset()
    led: Set[str] = frozenset()
    listed: Set[str] = frozenset()
    marks: Members = field(default_factory=dict)
    has_majority: bool = False


def read_members(rows: Rows) -> dict[str, MemberState]:
    """Return the members in the copy."""
    return {
        row.key.removeprefix(MEMBER): msgspec.msgpack.decode(row.value, type=MemberRow).state
        for row in read_rows(rows, MEMBER)
        if row.value is not None
    }


def departed(directory: Directory, members: Members) -> dict[str, MemberState]:
    """Return the members that are stated to be retired or forgotten, and are not registered.

    A row counts only if the nameservers know nothing, as after a restore. It may be outdated.
    """
    stated = {name: state for name, state in members.items() if name not in directory.listed}
    return {
        name: state
        for name, state in {**stated, **directory.marks}.items()
        if state is not MemberState.ACTIVE and name not in directory.registered
    }


def present(directory: Directory, members: Members) -> set[str]:
    """Return the members that may be running, and may therefore be the owner."""
    return {*directory.listed, *members} - departed(directory, members).keys()


def successors(
    own: Status, directory: Directory, members: Members, heard: Mapping[str, Status]
) -> list[str]:
    """Return the members that should take the catalog over, in the order in which they try.

    Only stated facts count: an owner that is merely silent has no successor.
    """
    states = {name: status.state for name, status in {**heard, own.name: own}.items()}
    left = {name for name, state in states.items() if state is not MemberState.ACTIVE}
    left |= departed(directory, members).keys()
    able = sorted({own.name, *present(directory, members)} - left)
    if own.promise == NO_EPOCH:
        return able[:1]
    if own.is_owner:
        return []
    if own.promise.owner in left:
        return able
    return [own.name] if own.promise.owner == own.name else []


def has_quorum(own: Status, generation: int, directory: Directory) -> bool:
    """Return whether enough nameservers list a member for it to take the catalog over.

    One is enough for a new generation of the owner: a lost site takes its nameservers with it. A
    former generation cannot claim this, and a new one only until it has begun its epoch.
    """
    last = own.version.epoch
    succeeds_itself = last.owner == own.name and last.generation < generation
    return directory.has_majority or (succeeds_itself and own.name in directory.registered)


def next_epoch(own: Status, generation: int, wall_ms: int) -> Epoch:
    """Return an epoch of this member that exceeds its promise, whatever the clock says."""
    return Epoch(max(wall_ms, own.promise.time_ms + 1), own.name, generation)


def is_foreign(own: Status, other: Status) -> bool:
    """Return whether two members belong to different catalogs."""
    return len({own.catalog_id, other.catalog_id} - {NO_EPOCH}) > 1


def is_news(own: Status, other: Status) -> bool:
    """Return whether a member must commit another's promise, or the id of its catalog."""
    is_first = own.catalog_id == NO_EPOCH != other.catalog_id
    return not is_foreign(own, other) and (is_first or other.promise > own.promise)


def has_greater_copy(own: Status, other: Status) -> bool:
    """Return whether a member should take another's copy."""
    is_current = (other.catalog_id, other.promise) == (own.catalog_id, own.promise)
    return is_current and not own.is_owner and other.version > own.version


def catalog_to_join(own: Status, others: Iterable[Status]) -> Status | None:
    """Return a member of the catalog that more of the others have than this member's, if any."""
    known = [other for other in others if other.catalog_id != NO_EPOCH]
    counts = Counter(other.catalog_id for other in known)
    best = max(known, key=lambda other: (counts[other.catalog_id], other.promise), default=own)
    is_larger = counts[best.catalog_id] > counts[own.catalog_id]
    return best if is_larger and is_foreign(own, best) else None


def member_change(directory: Directory, members: Members, statuses: Iterable[Status]) -> Change:
    """Return the rows to write for members that have stated their own state, or have departed."""
    states = {status.name: status.state for status in statuses} | departed(directory, members)
    return Change(
        {
            MEMBER + name: msgspec.msgpack.encode(MemberRow(state))
            for name, state in sorted(states.items())
            if members.get(name) is not state
        }
    )
