"""Where AMQP's queues and exchanges lie in the broker. Pure.

A queue is a topic and a consumer group of the same name. What is published to an exchange lies once
in a topic of the exchange, and each bound queue reads it there: so whoever publishes needs to know
no bindings. Two short cuts save topics: a direct exchange that is called like its routing key is
that queue's own topic, and queues that belong to one process share one topic for all.

Every process gets the same places from the same names; nothing is looked up.
"""

from __future__ import annotations

import functools
import hashlib
import re
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Final
from urllib.parse import unquote

from dledger.codes import GROUP_LENGTH_MAX

_PLAIN: Final = re.compile(r"[A-Za-z0-9_-]")
_UUID: Final = r"[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}"
_REPLIES: Final = re.compile(rf"(amq\.gen-)?{_UUID}")
_LONELY: Final = re.compile(rf"(.*\.)?{_UUID}|amq\.gen-{_UUID}|.*\.pidbox")
_HASH_BYTES: Final = 8


@dataclass(frozen=True, slots=True)
class Place:
    """Where messages lie: a topic, and there those with a tag; empty: all.

    `is_shared`: the topic is no queue's own.
    """

    topic: str
    tag: str = ""
    is_shared: bool = False


@dataclass(frozen=True, slots=True)
class Binding:
    """What a queue gets of an exchange: where that lies, and with which routing keys.

    `kind` is the exchange's type; `exchange` is empty for what is sent to the queue by name.
    """

    place: Place
    kind: str
    routing_key: str
    exchange: str = ""

    def wants(self, exchange: str, routing_key: str) -> bool:
        """Whether a message that was published so is for the queue."""
        if self.kind == "fanout":
            return True
        if self.kind == "topic":
            return _pattern(self.routing_key).fullmatch(f".{routing_key}") is not None
        # In another queue's topic also lies what was sent to that queue by name.
        return self.routing_key == routing_key and self.exchange in ("", exchange)


def expression_of(bindings: Iterable[Binding]) -> str:
    """Returns for which tags to ask the broker; `wants` leaves out what is too much."""
    tags = dict.fromkeys(binding.place.tag for binding in bindings)
    return "*" if not tags or "" in tags else " || ".join(tags)


@functools.lru_cache(maxsize=1024)
def encode(name: str) -> str:
    """Returns a name with only the characters that topics may have; no two names become one."""
    return "".join(
        char if _PLAIN.match(char) else "".join(f"%{byte:02X}" for byte in char.encode())
        for char in name
    )


def is_for_replies(queue: str) -> bool:
    """Whether a queue is named as those are to which answers are sent: by a UUID alone."""
    return _REPLIES.fullmatch(queue) is not None


def is_lonely(queue: str) -> bool:
    """Whether a queue belongs to one process, by its name: worker mailboxes, replies, events."""
    return _LONELY.fullmatch(queue) is not None


class Names:
    """The names of one application: with its virtual host and prefix."""

    def __init__(self, virtual_host: str = "", prefix: str = "") -> None:
        host = virtual_host.strip("/")
        # Redis counts its databases; who comes from there leaves the 0 in the URL.
        self._prefix = ("" if host in ("", "0") else f"{encode(host)}|") + encode(prefix)

    def queue(self, queue: str) -> str:
        """Returns the topic and the group of a queue."""
        return self._name(encode(queue))

    def queue_of(self, topic: str) -> str | None:
        """Returns which queue a topic is; None: it is none of this application's."""
        name = topic.removeprefix(self._prefix)
        if not topic.startswith(self._prefix) or "|" in name:
            return None
        return unquote(name)

    def exchange(self, exchange: str) -> str:
        """Returns the topic of an exchange."""
        return self._name(f"{encode(exchange)}%exchange")

    def sent_to(self, exchange: str, kind: str, routing_key: str) -> Place:
        """Returns where a message goes that is published so; `kind`: the exchange's type."""
        if not exchange or (kind == "direct" and exchange == routing_key):
            if is_for_replies(routing_key):
                return Place(self._name("celery%replies"), encode(routing_key), is_shared=True)
            return Place(self.queue(routing_key))
        if kind == "fanout":
            return Place(self.exchange(exchange), is_shared=True)
        return Place(self.exchange(exchange), _tag(routing_key), is_shared=True)

    def bound(self, queue: str, exchange: str, kind: str, routing_key: str) -> Binding | None:
        """Returns what a binding gives a queue; None: nothing but what it gets anyway."""
        if kind == "topic":
            has_wildcards = not {"*", "#"}.isdisjoint(routing_key.split("."))
            tag = "" if has_wildcards else _tag(routing_key)
            place = Place(self.exchange(exchange), tag, is_shared=True)
            return Binding(place, kind, routing_key, exchange)
        place = self.sent_to(exchange, kind, routing_key)
        if not is_lonely(queue) and place == self.own(queue).place:
            return None
        return Binding(place, kind, routing_key, exchange)

    def own(self, queue: str) -> Binding:
        """Returns what a queue gets without a binding: what is sent to it by name."""
        return Binding(self.sent_to("", "direct", queue), "direct", queue)

    def _name(self, encoded: str) -> str:
        name = self._prefix + encoded
        if len(name) <= GROUP_LENGTH_MAX:
            return name
        digest = hashlib.blake2b(name.encode(), digest_size=_HASH_BYTES).hexdigest()
        return f"{name[: GROUP_LENGTH_MAX - len(digest) - 1]}-{digest}"


def _tag(routing_key: str) -> str:
    return encode(routing_key) or "%"


@functools.lru_cache(maxsize=1024)
def _pattern(text: str) -> re.Pattern[str]:
    """Returns the expression of a binding key: `*` is one word, `#` any number of them."""
    words = text.split(".")
    parts = [r"[^.]+" if word == "*" else re.escape(word) for word in words]
    # Each word brings its dot along, so that none is left over where a # stands for nothing.
    found = "".join(
        r"(\.[^.]+)*" if word == "#" else rf"\.{part}"
        for word, part in zip(words, parts, strict=True)
    )
    return re.compile(found)
