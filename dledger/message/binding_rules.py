"""The matching rules of AMQP exchanges, by which messages reach task queues. No I/O."""

from __future__ import annotations

from typing import Annotated, Any, Final, Literal

import msgspec
from msgspec import Struct

_PUBLISHED: Final = "dledger_published"
_Text = Annotated[str, msgspec.Meta(max_length=255)]  # the limit of AMQP
ExchangeType = Literal["direct", "topic", "fanout"]


class BindingRule(Struct, frozen=True, array_like=True):
    """The condition under which a queue receives a message that was published to an exchange.

    Attributes:
        kind: The exchange type.
        routing_key: For a topic exchange a pattern, in which `*` stands for one word and `#` for
            any number of words.
        exchange: The exchange name; empty for messages addressed to the queue by name.
        queue: The name by which the application knows the queue; see `address_to_queue`.
    """

    kind: ExchangeType
    routing_key: _Text
    exchange: _Text = ""
    queue: Annotated[str, msgspec.Meta(max_length=1024)] = ""

    def matches(self, exchange: str, routing_key: str) -> bool:
        """Return whether the rule selects a message with this exchange and routing key."""
        if self.kind == "fanout":
            return True
        if self.kind == "topic":
            return _matches_pattern(_words(self.routing_key), _words(routing_key))
        # Another queue's topic also contains the messages addressed to that queue by name.
        return self.routing_key == routing_key and self.exchange in ("", exchange)


def address_to_queue(delivery_info: dict[str, Any], queue: str) -> None:
    """Make a routed message look as if it had been sent to its queue by name.

    Workers of earlier releases discard any other message in the queue's topic. It also keeps a copy
    from matching a binding again. `restore_address` undoes the change.
    """
    delivery_info[_PUBLISHED] = [delivery_info.get("exchange"), delivery_info.get("routing_key")]
    delivery_info.update(exchange="", routing_key=queue)


def restore_address(delivery_info: dict[str, Any]) -> None:
    """Restore the exchange and routing key with which a routed message was published."""
    match delivery_info.pop(_PUBLISHED, None):
        case [exchange, routing_key]:
            delivery_info.update(exchange=exchange, routing_key=routing_key)


def _words(key: str) -> list[str]:
    return key.split(".") if key else []


def _matches_pattern(pattern: list[str], words: list[str]) -> bool:
    """Match without backtracking, so that no pattern can stall a broker."""
    ends = {0}  # the numbers of words that the pattern so far can cover
    for part in pattern:
        if part == "#":
            ends = set(range(min(ends), len(words) + 1))
        else:
            ends = {at + 1 for at in ends if at < len(words) and part in ("*", words[at])}
        if not ends:
            return False
    return len(words) in ends
