"""The versions, rows and statuses of the catalog, which holds facts about the whole cluster."""

from __future__ import annotations

from enum import IntEnum, StrEnum
from typing import Annotated, Final

from msgspec import Meta, Struct

Count = Annotated[int, Meta(ge=0, lt=1 << 62)]


class Epoch(Struct, frozen=True, order=True, array_like=True):
    """One member's period as the owner of the catalog. No epoch is used twice."""

    time_ms: Count = 0
    owner: str = ""
    generation: Count = 0


NO_EPOCH: Final = Epoch()


class Version(Struct, frozen=True, order=True, array_like=True):
    """A point in the catalog's history. The sequence number continues across epochs."""

    epoch: Epoch = NO_EPOCH
    sequence: Count = 0


NO_VERSION: Final = Version()


class MemberState(StrEnum):
    """Whether a broker group is in service."""

    ACTIVE = "active"
    RETIRED = "retired"
    FORGOTTEN = "forgotten"


class Status(Struct, frozen=True, kw_only=True):
    """What a member states about itself, in each request and response.

    Attributes:
        name, level: The broker group and its feature level.
        state: Whether it knows itself to be retired or forgotten.
        catalog_id: The first epoch of its catalog, or `NO_EPOCH`.
        promise: The highest epoch that it has seen.
        is_owner: Whether it writes the catalog in that epoch.
        version: That of its copy, or `NO_VERSION`.
        keeps_own_users: Whether it cannot follow the published users and teams.
    """

    name: Annotated[str, Meta(pattern=r"\A[A-Za-z0-9_-]{1,127}\Z")]
    level: int = 0
    state: MemberState = MemberState.ACTIVE
    catalog_id: Epoch = NO_EPOCH
    promise: Epoch = NO_EPOCH
    is_owner: bool = False
    version: Version = NO_VERSION
    keeps_own_users: bool = False


class Row(Struct, frozen=True, array_like=True):
    """A row with the version of its last change. Without a value, it is a tombstone."""

    key: str  # begins with the kind of the row, as in "member/broker-a"
    value: bytes | None = None
    version: Version = NO_VERSION


class Page(Struct, frozen=True, array_like=True):
    """A delta, or a part of a snapshot: rows in the order of their versions.

    Attributes:
        since: The version that a delta follows, or at which the snapshot began.
        cursor: The sequence number that a snapshot's rows follow. None in a delta.
        rows: The rows.
        is_last: Whether the receiver now has all rows of `version`.
        version: That of the sender's copy.
        dropped: The sequence number up to which the sender has dropped tombstones.
    """

    since: Version
    cursor: Count | None
    rows: list[Row]
    is_last: bool
    version: Version
    dropped: Count


class Change(Struct, frozen=True, array_like=True):
    """Rows to write, all or none.

    Attributes:
        values: The new values. None deletes a row.
        expected: The versions that rows must have, be they written or not. A missing row has
            `NO_VERSION`.
    """

    values: dict[str, bytes | None]
    expected: dict[str, Version] = {}


class Outcome(IntEnum):
    """The result of a `Change`."""

    WRITTEN = 0
    CONFLICT = 1
    NOT_OWNER = 2
    TOO_LARGE = 3  # a key, the change or the catalog
