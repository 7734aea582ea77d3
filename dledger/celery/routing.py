"""The mapping of AMQP queues and exchanges to topics, tags and consumer groups. No I/O.

A queue is a topic and a consumer group of the same name. A message published to an exchange is
stored in the exchange's topic, from which brokers route it to the bound queues (`bindings`).
Publishers therefore need not know the bindings.

Two special cases save topics. A direct exchange that has the same name as the routing key maps to
that queue's own topic, and all reply queues share one topic.

The mapping depends only on the names, so every process computes the same result.
"""

from __future__ import annotations

import functools
import re
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Final
from urllib.parse import unquote

from dledger.codes import EXCHANGE_SUFFIX, MAILBOX_GROUP
from dledger.group_names import fitted_name
from dledger.message.binding_rules import BindingRule, ExchangeType

_PLAIN: Final = re.compile(r"[A-Za-z0-9_-]")
_UUID: Final = r"[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}"
_REPLIES: Final = re.compile(rf"(amq\.gen-)?{_UUID}")
_PROCESS_PRIVATE: Final = re.compile(rf"(.*\.)?{_UUID}|amq\.gen-{_UUID}|.*\.pidbox")


@dataclass(frozen=True, slots=True)
class Destination:
    """The topic and tag under which messages are stored.

    Attributes:
        tag: The tag of the messages. In a binding, an empty tag matches all.
        is_shared: Whether several queues read the topic. That is true of an exchange's topic and of
            the topic for all reply queues.
    """

    topic: str
    tag: str = ""
    is_shared: bool = False


@dataclass(frozen=True, slots=True)
class Binding:
    """The binding of a queue to an exchange: the exchange's topic and the matching rule."""

    destination: Destination
    rule: BindingRule

    def matches(self, exchange: str, routing_key: str) -> bool:
        """Return whether the binding matches a message with this exchange and routing key."""
        return self.rule.matches(exchange, routing_key)


def expression_of(bindings: Iterable[Binding]) -> str:
    """Return a tag filter expression that selects all messages that match `bindings`.

    It may select other messages too, so check each message with `Binding.matches`.
    """
    tags = dict.fromkeys(binding.destination.tag for binding in bindings)
    return "*" if not tags or "" in tags else " || ".join(tags)


@functools.lru_cache(maxsize=1024)
def encode(name: str) -> str:
    """Percent-encode the characters that topic names cannot contain. The result is unique."""
    return "".join(
        char if _PLAIN.match(char) else "".join(f"%{byte:02X}" for byte in char.encode())
        for char in name
    )


def is_for_replies(queue: str) -> bool:
    """Return whether a queue has the name of a reply queue: a UUID, or `amq.gen-` and a UUID."""
    return _REPLIES.fullmatch(queue) is not None


def is_for_control(exchange: str) -> bool:
    """Return whether an exchange carries the control commands of workers, or their replies."""
    return exchange.endswith(".pidbox")


def is_process_private(queue: str) -> bool:
    """Return whether a queue has the name of a control, reply or event queue of one process."""
    return _PROCESS_PRIVATE.fullmatch(queue) is not None


class Names:
    """The mapping of an application's queue and exchange names to topic names."""

    def __init__(self, virtual_host: str = "", prefix: str = "") -> None:
        host = virtual_host.strip("/")
        # Treat "0" as no virtual host: URLs migrated from Redis keep the database number.
        self._prefix = ("" if host in ("", "0") else f"{encode(host)}|") + encode(prefix)

    def queue(self, queue: str) -> str:
        """Return the name of a queue's topic and consumer group."""
        return self._name(encode(queue))

    def queue_of(self, topic: str) -> str | None:
        """Return the queue name for a topic, or `None` if it is not one of this application's."""
        name = topic.removeprefix(self._prefix)
        if not topic.startswith(self._prefix) or "|" in name:
            return None
        return unquote(name)

    def exchange(self, exchange: str) -> str:
        """Return the topic of an exchange."""
        return self._name(encode(exchange) + EXCHANGE_SUFFIX)

    def readers(self) -> str:
        """Return the consumer group of the application's process-private queues."""
        return self._name(MAILBOX_GROUP)

    def sent_to(self, exchange: str, kind: str, routing_key: str) -> Destination:
        """Return the destination of a published message. `kind` is the exchange type."""
        if not exchange or (kind == "direct" and exchange == routing_key):
            if is_for_replies(routing_key):
                return Destination(
                    self._name("celery%replies"), encode(routing_key), is_shared=True
                )
            return Destination(self.queue(routing_key))
        if kind == "fanout":
            return Destination(self.exchange(exchange), is_shared=True)
        return Destination(self.exchange(exchange), _tag(routing_key), is_shared=True)

    def bound(
        self, queue: str, exchange: str, kind: ExchangeType, routing_key: str
    ) -> Binding | None:
        """Return the binding of a queue to an exchange.

        Return `None` if the exchange routes these messages to the queue's own topic anyway.
        """
        if kind == "topic":
            has_wildcards = not {"*", "#"}.isdisjoint(routing_key.split("."))
            tag = "" if has_wildcards else _tag(routing_key)
            destination = Destination(self.exchange(exchange), tag, is_shared=True)
            return Binding(destination, BindingRule(kind, routing_key, exchange, queue))
        destination = self.sent_to(exchange, kind, routing_key)
        if not is_process_private(queue) and destination == self.own(queue).destination:
            return None
        return Binding(destination, BindingRule(kind, routing_key, exchange, queue))

    def own(self, queue: str) -> Binding:
        """Return a queue's default binding, for messages addressed to it by name."""
        return Binding(self.sent_to("", "direct", queue), BindingRule("direct", queue))

    def _name(self, encoded: str) -> str:
        return fitted_name(self._prefix + encoded)


def _tag(routing_key: str) -> str:
    return encode(routing_key) or "%"
