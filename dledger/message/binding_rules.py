"""The matching rules of AMQP exchanges, by which messages reach task queues. No I/O."""

from __future__ import annotations

from typing import Annotated, Literal

import msgspec
from msgspec import Struct

_Text = Annotated[str, msgspec.Meta(max_length=255)]  # the limit of AMQP
ExchangeType = Literal["direct", "topic", "fanout"]


class BindingRule(Struct, frozen=True, array_like=True):
    """The condition under which a queue receives a message that was published to an exchange.

    Attributes:
        kind: The exchange type.
        routing_key: For a topic exchange a pattern, in which `*` stands for one word and `#` for
            any number of words.
        exchange: The exchange name; empty for messages addressed to the queue by name.
    """

    kind: ExchangeType
    routing_key: _Text
    exchange: _Text = ""

    def matches(self, exchange: str, routing_key: str) -> bool:
        """Return whether the rule selects a message with this exchange and routing key."""
        if self.kind == "fanout":
            return True
        if self.kind == "topic":
            return _matches_pattern(_words(self.routing_key), _words(routing_key))
        # Another queue's topic also contains the messages addressed to that queue by name.
        return self.routing_key == routing_key and self.exchange in ("", exchange)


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
