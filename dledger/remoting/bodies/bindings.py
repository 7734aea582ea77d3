"""Bodies of CHANGE_BINDINGS, a dledger extension."""

from __future__ import annotations

from typing import Final

import msgspec
from msgspec import Struct

from dledger.errors import MalformedBodyError
from dledger.message.binding_rules import BindingRule

BINDINGS_MAX: Final = 1024  # of one queue to one exchange


class BindingChange(Struct, frozen=True, kw_only=True, rename="camel", omit_defaults=True):
    """The request body of CHANGE_BINDINGS. An empty change only reads the bindings.

    Attributes:
        add, remove: The rules to add and to remove.
        takes_over: Start routing even if the queue's workers read the exchange's topic themselves.
            `add` must then be complete, because messages that match no rule are skipped.
        from_start: If routing starts, begin at the oldest message instead of the next one.
    """

    add: list[BindingRule] = []
    remove: list[BindingRule] = []
    takes_over: bool = False
    from_start: bool = False


class BindingState(Struct, frozen=True, kw_only=True, rename="camel"):
    """The response body of CHANGE_BINDINGS.

    Attributes:
        rules: None unless the broker routes.
        topic_id: Changes when the exchange's topic is created again. 0 from earlier releases.
    """

    rules: list[BindingRule] | None = None
    topic_id: int = 0


def decode_binding_change(data: bytes) -> BindingChange:
    """Decode the request body of CHANGE_BINDINGS.

    Raises:
        MalformedBodyError: The body is invalid.
    """
    try:
        return msgspec.json.decode(data or b"{}", type=BindingChange)
    except (msgspec.DecodeError, UnicodeError, RecursionError) as error:
        raise MalformedBodyError(f"invalid change of bindings: {error}") from error
