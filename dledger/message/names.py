"""Rules for topic and group names."""

from __future__ import annotations

import re

from dledger.codes import (
    GROUP_LENGTH_MAX,
    GROUP_TOPIC_PREFIXES,
    TOPIC_LENGTH_MAX,
    TOPIC_LENGTH_MAX_SYSTEM,
)
from dledger.errors import InvalidParameterError

_NAME = re.compile(r"[%|a-zA-Z0-9_-]+")


def validate_topic(name: str) -> None:
    """Validate a topic name.

    Raises:
        InvalidParameterError: The name is not a string, is empty or too long, or has characters
            outside `%|a-zA-Z0-9_-`.
    """
    system = isinstance(name, str) and name.startswith(GROUP_TOPIC_PREFIXES)
    _validate("topic", name, TOPIC_LENGTH_MAX_SYSTEM if system else TOPIC_LENGTH_MAX)


def validate_group(name: str) -> None:
    """Validate the name of a producer or consumer group.

    Raises:
        InvalidParameterError: The name is not a string, is empty or too long, or has characters
            outside `%|a-zA-Z0-9_-`.
    """
    _validate("group", name, GROUP_LENGTH_MAX)


def _validate(what: str, name: str, length_max: int) -> None:
    if name is not None and not isinstance(name, str):
        raise InvalidParameterError(f"the {what} name must be a string, not {type(name).__name__}")
    if not name:
        raise InvalidParameterError(f"the {what} name is empty")
    if len(name) > length_max:
        raise InvalidParameterError(
            f"the {what} name of {len(name)} characters exceeds the limit of {length_max}"
        )
    if _NAME.fullmatch(name) is None:
        raise InvalidParameterError(
            f"the {what} name {name!r} may contain only letters, digits and the characters % | _ -"
        )
