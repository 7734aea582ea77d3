"""A guard for coroutine methods that give a message back, against a missing `await`."""

from __future__ import annotations

import functools
import inspect
from collections.abc import Callable, Coroutine
from typing import Any, Final, cast

from dledger.arguments import checked
from dledger.message import ReceivedMessage

UNAWAITED_REASON: Final = "a call that gives it back has failed or was not awaited"


def gives_back[F: Callable[..., Coroutine[Any, Any, None]]](method: F) -> F:
    """Keep `run` and loops from acknowledging the message, even if the coroutine never starts."""
    method = checked(method)

    @functools.wraps(method)
    def call(self: object, message: ReceivedMessage, *args: Any, **kwargs: Any) -> object:
        if (state := getattr(message, "delivery_state", None)) and not kwargs.get("extend"):
            state.is_give_back_requested = True
        return method(self, message, *args, **kwargs)

    return cast("F", inspect.markcoroutinefunction(call))
