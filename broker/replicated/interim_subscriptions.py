"""The subscriptions that a leader of version 0.3 stored at feature level 3. No I/O.

They are in an attribute of the consumer group's record, which clients neither see nor set. This
version adds none. `topic_groups` moves them into its table when the level is raised.
"""

from __future__ import annotations

from typing import Annotated, Final

import msgspec

from dledger.model import GroupConfig

ATTRIBUTE: Final = "subscribed.topics"

_Topic = Annotated[str, msgspec.Meta(pattern=r"^[\x00-\x7f]+$", max_length=255)]
_decode = msgspec.json.Decoder(dict[_Topic, Annotated[int, msgspec.Meta(gt=0, le=1 << 62)]]).decode


def subscriptions_of(group: GroupConfig | None) -> dict[str, int]:
    """Return the wall clock time of each subscription in a group's record, by topic."""
    if group is None or ATTRIBUTE not in group.attributes:
        return {}
    try:
        return _decode(group.attributes[ATTRIBUTE])
    except msgspec.DecodeError:  # an older leader lets users set any attribute
        return {}


def with_subscriptions(group: GroupConfig, subscriptions: dict[str, int]) -> GroupConfig:
    """Return a group's record with exactly these subscriptions."""
    attributes = {name: text for name, text in group.attributes.items() if name != ATTRIBUTE}
    if subscriptions:
        attributes[ATTRIBUTE] = msgspec.json.encode(subscriptions).decode()
    return msgspec.structs.replace(group, attributes=attributes)


def without_subscriptions(group: GroupConfig) -> GroupConfig:
    """Return a group's record as clients see it."""
    return with_subscriptions(group, {}) if ATTRIBUTE in group.attributes else group
