"""What people can change, each with its effect in words and the command that does the same.

An action is looked at before it is done: `preview` changes nothing. The brokers decide whether the
user may.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from cli.web.formatting import link
from dledger.errors import InvalidParameterError

if TYPE_CHECKING:
    from dledger.client.admin.client import AsyncAdmin

Values = Mapping[str, str]


@dataclass(frozen=True, kw_only=True)
class Field:
    """Something to fill in.

    Attributes:
        choices: Values with their names; none: free text.
        kind: Of the input; `checks` for any number of the choices, each a field of its own.
        hint: What to write there.
    """

    name: str
    label: str
    choices: Sequence[tuple[str, str]] = ()
    kind: str = "text"
    is_optional: bool = False
    hint: str = ""

    def checked(self, values: Values) -> list[str]:
        """Returns the choices that are ticked."""
        return [value for value, _ in self.choices if values.get(f"{self.name}.{value}")]


@dataclass(frozen=True, kw_only=True)
class Preview:
    """What will happen.

    Attributes:
        effects: In words.
        command: An equivalent command line; empty if there is none.
        confirm: A name that has to be typed, for what cannot be undone.
    """

    effects: Sequence[str]
    command: str
    confirm: str = ""


@dataclass(frozen=True, kw_only=True)
class Action:
    """One kind of change.

    Attributes:
        title: Of its page; braces hold names of fields.
        verb: On its button.
        given: Fields that the address brings.
        asked: Fields that a person fills in.
        preview: Tells what will happen.
        apply: Does it; returns what was done, in words.
        back: Where to go on.
        defaults: Returns what fields hold at first.
    """

    title: str
    verb: str
    given: Sequence[str]
    preview: Callable[[AsyncAdmin, Values], Awaitable[Preview]]
    apply: Callable[[AsyncAdmin, Values], Awaitable[str]]
    back: Callable[[Values], str]
    asked: Sequence[Field] = field(default=())
    defaults: Callable[[AsyncAdmin, Values], Awaitable[Values]] | None = None

    def missing(self, values: Values) -> list[Field]:
        """Returns what has still to be filled in."""
        return [
            each
            for each in self.asked
            if not each.is_optional and not values.get(each.name) and not each.checked(values)
        ]


def to_group(values: Values) -> str:
    """Returns the page of the group."""
    return link("/group", name=values["group"])


def whole(text: str, name: str) -> int:
    """Returns the number in a field.

    Raises:
        InvalidParameterError: It holds none.
    """
    if not text.isascii() or not text.isdigit() or len(text) > 12:
        raise InvalidParameterError(f"{name} must be a whole number")
    return int(text)
