"""The retention policy in effect for a topic: its attributes over the defaults. No I/O.

* Dead letters stay until they are replayed or deleted, up to `DEAD_LETTERS_MAX` messages and
  `DEAD_LETTER_BYTES_MAX` bytes per queue.
* Every retry topic is kept until consumed, because it mixes the retries of all topics of its
  consumer group. It grows only while that group runs, and is deleted with the group.
* Other topics have the cluster's retention.
"""

from __future__ import annotations

import functools
from typing import Final

from dledger.codes import DEAD_LETTER_PREFIX, RETRY_PREFIX
from dledger.model import TopicConfig
from dledger.retention import RetentionPolicy, parse_policy

__all__ = ["DEAD_LETTERS_MAX", "DEAD_LETTER_BYTES_MAX", "RetentionPolicy", "policy_of"]

DEAD_LETTERS_MAX: Final = 100_000
DEAD_LETTER_BYTES_MAX: Final = 1 << 30

_ORDINARY: Final = RetentionPolicy()
_RETRIES: Final = RetentionPolicy(keep_until_consumed=True)
_DEAD_LETTERS: Final = RetentionPolicy(
    keep_until_consumed=True,
    backlog_messages_max=DEAD_LETTERS_MAX,
    backlog_bytes_max=DEAD_LETTER_BYTES_MAX,
)


def policy_of(topic: TopicConfig) -> RetentionPolicy:
    """Return a topic's retention policy.

    Cost: under a microsecond.
    """
    default = _ORDINARY
    if topic.name.startswith(RETRY_PREFIX):
        default = _RETRIES
    elif topic.name.startswith(DEAD_LETTER_PREFIX):
        default = _DEAD_LETTERS
    return _parse(tuple(topic.attributes.items()), default) if topic.attributes else default


@functools.lru_cache(maxsize=4096)
def _parse(attributes: tuple[tuple[str, str], ...], default: RetentionPolicy) -> RetentionPolicy:
    return parse_policy(dict(attributes), default)
