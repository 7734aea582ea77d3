"""The division of the send hooks between an insert and a relay. No I/O.

A relay leaves out the global hooks that a row names. But a hook that it runs may be one of them
under another name. So if both sides would rewrite a message, the relay starts again from the
original message, with only its own hooks. The row fails instead if it lacks the original: the
insert had `hooks`, the original body was not bytes, or the two bodies exceeded 7 MiB.
"""

from __future__ import annotations

import functools
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Final

import msgspec

from dledger.client.hooks import Outgoing, SendHook
from dledger.codes import DEDUP_ID_PROPERTY
from dledger.errors import MessageRejectedError
from dledger.message import Message, Property

_SCRIPTS: Final = ("__main__", "__mp_main__")  # the latter in a child of multiprocessing
_IDS: Final = (DEDUP_ID_PROPERTY, Property.UNIQUE_KEY)
_TRACE: Final = ("traceparent", "tracestate", "baggage")


class RewrittenTwiceError(MessageRejectedError):
    """A relay's global hooks have rewritten a message that they may have rewritten before."""


def hook_name(hook: SendHook) -> str:
    """Return the module and the qualified name of a hook. A script has its importable name."""
    while isinstance(hook, functools.partial):
        hook = hook.func
    named = hook if hasattr(hook, "__qualname__") else type(hook)
    module = named.__module__
    if module in _SCRIPTS and (script := sys.modules.get(module)):
        spec, path = script.__spec__, getattr(script, "__file__", None)
        module = spec.name if spec else Path(path or module).stem
    return f"{module}:{named.__qualname__}"


def snapshot(message: Message) -> Message:
    """Return a copy that a hook cannot change."""
    keys = message.keys[:] if isinstance(message.keys, list) else message.keys
    return Message(
        message.topic, message.body, message.tags, keys, dict(message.properties), message.flag
    )


def is_rewritten(before: Message, after: Message) -> bool:
    """Return whether hooks have done more to a message than add properties or trace it."""
    kept = {name: value for name, value in before.properties.items() if name not in _TRACE}
    return _content(before) != _content(after) or not kept.items() <= after.properties.items()


def hooks_left(
    hooks: Sequence[SendHook], done: Sequence[str], rewritten: Sequence[Message]
) -> list[SendHook]:
    """Return those of a relay's global hooks that did not run at the insert.

    Args:
        hooks: The relay's global hooks.
        done: The names of those that ran at the insert.
        rewritten: The messages to send, if the insert has rewritten any. If necessary, a last hook
            then raises `RewrittenTwiceError`.
    """
    left, unknown = [], list(done)
    for hook in hooks:
        if (name := hook_name(hook)) in unknown:
            unknown.remove(name)
        else:
            left.append(hook)
    theirs = [name for name in unknown if _may_be_renamed(name)]
    ours = [name for name in map(hook_name, left) if _may_be_renamed(name)]
    if not (rewritten and theirs and ours):
        return left
    before = [snapshot(each) for each in rewritten]

    def check(work: Outgoing) -> None:
        if any(map(is_rewritten, before, work.messages, strict=False)):
            raise RewrittenTwiceError(
                f"the relay's global hook {ours[0]} may have run at the insert, as {theirs[0]}: if "
                "so, run a relay without it; if not, pass it to the relay in hooks="
            )

    return [*left, check]


def restarted(original: Message, message: Message) -> Message:
    """Return the original of a rewritten message, with that message's ids and trace."""
    kept = {name: value for name, value in message.properties.items() if name in _IDS + _TRACE}
    return msgspec.structs.replace(original, properties={**original.properties, **kept})


def id_keeper(messages: Sequence[Message]) -> SendHook:
    """Return a last hook, which gives messages the ids that earlier hooks have left out."""
    ids = [
        {name: each.properties[name] for name in _IDS if name in each.properties}
        for each in messages
    ]

    def keep_ids(work: Outgoing) -> None:
        if len(work.messages) != len(ids):
            raise MessageRejectedError(
                f"a hook turned {len(ids)} rows into {len(work.messages)} messages: leave one "
                "message for each row"
            )
        work.messages = [
            msgspec.structs.replace(message, properties={**own, **message.properties})
            for message, own in zip(work.messages, ids, strict=True)
        ]

    return keep_ids


def _content(message: Message) -> tuple[object, ...]:
    body = message.body  # before a hook serializes it, it may not be comparable
    comparable = body if isinstance(body, bytes | bytearray | memoryview) else id(body)
    return message.topic, comparable, message.tags, message.keys, message.flag


def _may_be_renamed(name: str) -> bool:
    return not name.startswith("dledger.")
