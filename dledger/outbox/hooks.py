"""The division of the send hooks between an insert and a relay. No I/O."""

from __future__ import annotations

import functools
from collections.abc import Sequence
from typing import Final

import msgspec

from dledger.client.hooks import Outgoing, SendHook
from dledger.codes import DEDUP_ID_PROPERTY
from dledger.errors import MessageRejectedError
from dledger.message import Message, Property

_SCRIPTS: Final = ("__main__", "__mp_main__")  # the latter in a child of multiprocessing
_IDS: Final = (DEDUP_ID_PROPERTY, Property.UNIQUE_KEY)


def hook_name(hook: SendHook) -> str:
    """Return the module and the qualified name of a hook."""
    while isinstance(hook, functools.partial):
        hook = hook.func
    named = hook if hasattr(hook, "__qualname__") else type(hook)
    return f"{named.__module__}:{named.__qualname__}"


def hooks_left(hooks: Sequence[SendHook], done: Sequence[str]) -> list[SendHook]:
    """Return those of a relay's global hooks that did not run at a row's insert.

    Raises:
        MessageRejectedError: One of them may have run under another name.
    """
    left, unknown = [], list(done)
    for hook in hooks:
        if same := [name for name in unknown if _is_same(name, hook_name(hook))]:
            unknown.remove(same[0])
        else:
            left.append(hook)
    theirs = [name for name in unknown if _may_be_renamed(name)]
    ours = [name for name in map(hook_name, left) if _may_be_renamed(name)]
    if theirs and ours:
        raise MessageRejectedError(
            f"the relay's global hook {ours[0]} may have run at the insert, as {theirs[0]}: if so, "
            "run a relay without it; if not, pass it to the relay in hooks="
        )
    return left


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


def _is_same(one: str, other: str) -> bool:
    """A module that runs as a script has another name than in the processes that import it."""
    (module, _, name), (other_module, _, other_name) = one.partition(":"), other.partition(":")
    is_script = module in _SCRIPTS or other_module in _SCRIPTS
    return one == other or (is_script and name == other_name and name != "<lambda>")


def _may_be_renamed(name: str) -> bool:
    return not name.startswith("dledger.")
