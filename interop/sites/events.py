"""The events that the clients record, as lines of JSON. Times are Unix milliseconds.

A message is named `KIND-LANE-NUMBER`. A lane sends its messages one after another, and except in
Celery, all to one queue.
"""

from __future__ import annotations

import json
import os
import re
import time
from typing import Final

import msgspec

NAME: Final = re.compile(r"(?:python|java|celery)-\d+-\d+")
EVENTS_VARIABLE: Final = "SITES_EVENTS"


class Event(msgspec.Struct, frozen=True, kw_only=True):
    """One send or delivery.

    Attributes:
        event: `sent`, `failed` (the outcome may be unknown) or `consumed`.
        name: The message's name.
        ended: The time of the send's result, or of the delivery.
        group: The consumer group of a delivery.
        queue: `BROKER:NUMBER` of a delivery. Celery does not tell it, nor the offset.
        why: The error of a failed send.
    """

    event: str = ""
    name: str = ""
    ended: int = 0
    group: str = ""
    queue: str = ""
    offset: int = -1
    why: str = ""


def now_ms() -> int:
    """Return the time, as all hosts of a run see it."""
    return time.time_ns() // 1_000_000


def lane_of(name: str) -> str:
    """Return the lane that sent a message."""
    return name.rpartition("-")[0]


def number_of(name: str) -> int:
    """Return a message's place in its lane."""
    return int(name.rpartition("-")[2])


def record(event: str, name: str, **fields: object) -> None:
    """Append an event to the file that the environment names. Thread-safe."""
    line = json.dumps({"event": event, "name": name, "ended": now_ms(), **fields}) + "\n"
    with open(os.environ[EVENTS_VARIABLE], "ab", buffering=0) as file:
        file.write(line.encode())


def parse(text: str) -> list[Event]:
    """Return the events in the complete lines of a client's output."""
    lines = (line for line in text.split("\n")[:-1] if line.startswith("{"))
    return [event for line in lines if (event := msgspec.json.decode(line, type=Event)).name]
