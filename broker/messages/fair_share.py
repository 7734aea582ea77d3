"""The rule that keeps one user from taking all of a shared resource. No I/O.

The end of each limit is a *reserve*. There, a holder may grow only while it holds no more than
remains free. So the largest holder is refused first, and each further one leaves half of the rest.

A team could halve the rest again with each of its topics. Topics whose names begin with the same
words therefore also count together. Their reserves are smaller, so a word with which all names
begin, such as "prod-", costs only a twentieth of the limit.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from functools import lru_cache
from typing import Final, NamedTuple

from dledger.codes import RETRY_PREFIX

# A reserve is the limit divided by one of these, rounded down.
RESERVE_DIVISOR: Final = 5
TWO_WORDS_DIVISOR: Final = 10
LAST_DIVISOR: Final = 20  # for the first word; no reserve against outputs is larger
_WORDS: Final = re.compile(r"(.+?[-_%|])(.+?[-_%|])?")


def is_in_reserve(used: int, limit: int, divisor: int = RESERVE_DIVISOR) -> bool:
    """Return whether a resource is nearly exhausted. Until then, nobody is refused."""
    return used > limit - limit // divisor


def exceeds_share(
    held: int, added: int, used: int, limit: int, divisor: int = RESERVE_DIVISOR
) -> bool:
    """Return whether a holder must not grow. `held` and `used` do not include `added`."""
    free = limit - used - added + 1  # before the last unit, so that a batch gains nothing
    return is_in_reserve(used + added, limit, divisor) and held + added > free


class Shortage(NamedTuple):
    """The reason why a topic gets no more of a resource.

    Attributes:
        limit: The limit for all holders together.
        holder: A topic, or a prefix and "*". Empty if the limit itself refuses every topic.
        held: The holder's amount.
    """

    limit: int
    holder: str = ""
    held: int = 0

    def describe(self, limit_name: str, unit: str) -> str:
        """Return the reason for an error. It names no other topic, which may be another team's."""
        if not self.holder:
            return f"{limit_name} is reached"
        who = "topics {} hold" if self.holder.endswith("*") else "topic {} holds"
        blame = f"{who.format(self.holder)} {self.held} {unit}"
        if not self.held:
            blame = f"the request for {self.holder} has too many {unit}"
        return f"the fair share of {limit_name} is reached: {blame}, and the rest is for others"


class Holdings:
    """The amounts of one resource, by topic and by the first words of the topics' names."""

    def __init__(self) -> None:
        self.total = 0
        self._topics: dict[str, int] = {}
        self._prefixes: dict[str, int] = {}
        self._largest: str | None = None  # None if it has to be searched for

    @property
    def by_topic(self) -> Mapping[str, int]:
        """A live view of the amounts other than zero."""
        return self._topics

    def add(self, topic: str, amount: int) -> None:
        """Add to a topic's amount, or subtract from it."""
        topics, largest = self._topics, self._largest
        self.total += amount
        _add(topics, topic, amount)
        for prefix, _ in _prefixes_of(topic):
            _add(self._prefixes, prefix, amount)
        if topic == largest and amount < 0:
            self._largest = None
        elif largest is not None and topics.get(topic, 0) > topics[largest]:
            self._largest = topic

    def largest(self) -> str | None:
        """Return the topic that holds the most, or None if none holds anything."""
        if self._largest is None:
            self._largest = max(self._topics, key=self._topics.__getitem__, default=None)
        return self._largest

    def shortage(
        self, topic: str, added: int, used: int, limit: int, *, is_output: bool = False
    ) -> Shortage | None:
        """Return why a topic must not grow by `added`, or None if it may.

        The outputs of consumers may go further, so that a pipeline stops at its first stage.
        """
        if used + added > limit:
            return Shortage(limit)
        for holder, divisor in ((topic, RESERVE_DIVISOR), *_prefixes_of(topic)):
            held = (self._topics if holder == topic else self._prefixes).get(holder, 0)
            for_outputs = max(LAST_DIVISOR, 2 * divisor)  # always beyond the producers
            if exceeds_share(held, added, used, limit, for_outputs if is_output else divisor):
                return Shortage(limit, holder, held)
        return None


@lru_cache(maxsize=4096)
def _prefixes_of(topic: str) -> tuple[tuple[str, int], ...]:
    """Return the prefixes that a topic counts toward, each with the divisor of its reserve."""
    if topic.startswith(RETRY_PREFIX) or (words := _WORDS.match(topic)) is None:
        return ()
    first = f"{words[1]}*", LAST_DIVISOR
    return ((f"{words[0]}*", TWO_WORDS_DIVISOR), first) if words[2] else (first,)


def _add(amounts: dict[str, int], name: str, amount: int) -> None:
    if total := amounts.get(name, 0) + amount:
        amounts[name] = total
    else:
        amounts.pop(name, None)
