"""The bodies of the requests about the catalog (dledger extension), encoded by `encode_body`."""

from __future__ import annotations

from msgspec import Struct

from dledger.catalog import Change, Count, MemberState, Outcome, Page, Status, Version
from dledger.topic_facts import Deletion, Facts, TopicKey


class StatusRequest(Struct, frozen=True):
    """CATALOG_STATUS, and the part that all requests between members have."""

    status: Status


class FetchRequest(StatusRequest, frozen=True):
    """FETCH_CATALOG: asks for the delta after `since`, or with a cursor for a snapshot's next page.

    An owner that has no news waits for up to `wait_ms`.
    """

    since: Version
    cursor: Count | None = None
    wait_ms: Count = 0


class ChangeRequest(StatusRequest, frozen=True):
    """CHANGE_CATALOG."""

    change: Change


class FactsMessage(StatusRequest, frozen=True):
    """The request and the response of EXCHANGE_FACTS.

    Attributes:
        position: Orders the messages of one member.
        facts: By topic, those that the sender's copy lacks.
        doubted: In a request, the members whose facts the sender's view may lack.
        vouched: In a response, those of them about which the sender knows no more than its copy.
    """

    position: tuple[Count, Count]
    facts: dict[TopicKey, Facts]
    doubted: list[str] = []
    vouched: list[str] = []


class LateDeletion(Struct, frozen=True):
    """APPLY_MISSED_DELETION. On the receiver's clock, it happened no earlier than `deleted_ms`."""

    deletion: Deletion
    deleted_ms: Count


class Receipt(Struct, frozen=True):
    """The response to APPLY_MISSED_DELETION: the wall clock, and why it was declined, or ""."""

    clock_ms: Count
    obstacle: str = ""


class Response(Struct, frozen=True):
    """The response to any request between members."""

    status: Status
    page: Page | None = None
    outcome: Outcome | None = None


class Move(Struct, frozen=True):
    """MOVE_CATALOG: makes the receiver the owner.

    Attributes:
        is_forced: Whether a minority of the nameservers is enough.
        without: Members to skip if they have no registered leader.
    """

    is_forced: bool = False
    without: tuple[str, ...] = ()


class CatalogCopy(Struct, frozen=True):
    """A broker group's copy of the catalog.

    Attributes:
        status: Its name, the copy's version, the highest epoch seen, and whether it is the owner.
        members: The state of each broker group that the copy lists.
        size_bytes: The size of the rows.
    """

    status: Status
    members: dict[str, MemberState]
    size_bytes: int
