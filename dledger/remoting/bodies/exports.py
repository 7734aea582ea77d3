"""Bodies of the requests for the messages that a forced switch has lost. All are msgpack."""

from __future__ import annotations

from typing import Annotated

from msgspec import Meta, Struct

from dledger.model import TopicConfig

type Span = tuple[int, int]  # the start and stop of whole lines, in bytes


class ExportFile(Struct, frozen=True):
    """A file with the lost messages of one topic, as JSON lines.

    Attributes:
        name: Its path in the replica's data directory.
        size, unsettled: Its size, and the lines that were neither sent again nor discarded.
        first_ms: The store time of its first message.
        is_complete: Whether its export has skipped no damaged log entry.
    """

    name: str
    size: int
    unsettled: list[Span]
    first_ms: int
    is_complete: bool


class LostChange(Struct, frozen=True):
    """An administrative change that was lost.

    Attributes:
        topic: The topic that it created or changed.
        exchange: The topic of the exchange whose bindings it changed.
    """

    text: str
    topic: TopicConfig | None = None
    exchange: str = ""


class Exports(Struct, frozen=True):
    """Response of GET_EXPORTS: what one replica has exported. `changes` are by directory."""

    files: list[ExportFile]
    changes: dict[str, list[LostChange]]


class ExportRange(Struct, frozen=True):
    """Request of READ_EXPORT and SETTLE_EXPORT: whole lines of a file, by their byte positions.

    Attributes:
        is_discarded: Whether the lines that are settled were discarded instead of sent.
    """

    name: str
    start: Annotated[int, Meta(ge=0)]
    stop: Annotated[int, Meta(ge=0)]
    is_discarded: bool = False


class ExportPage(Struct, frozen=True):
    """Response of READ_EXPORT: lines compressed with zlib, their spans, and the page's end."""

    lines: bytes
    spans: list[Span]
    end: int
