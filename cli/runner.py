"""Puts a question to a cluster, on an event loop of its own.

A question that reaches only some of the broker groups is answered by these. The command shows what
it got, or changes what it can, and fails at its end, naming the groups that are missing.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Collection, Mapping
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, TypeVar

from cli.errors import ExitCode
from cli.options import nameservers
from cli.output import note
from dledger.errors import DLedgerError

if TYPE_CHECKING:
    from dledger.client.admin.client import AsyncAdmin
    from dledger.client.admin.partial_cluster import PartialAdmin
    from dledger.model import GroupConfig

T = TypeVar("T")


@dataclass
class _Account:
    """What the command that runs did not reach.

    Attributes:
        missing: Broker groups, each with the reason.
        changes: The others were changed.
    """

    missing: dict[str, str] = field(default_factory=dict)
    changes: bool = False


_account = _Account()


def ask(
    nameserver: str | None,
    question: Callable[[PartialAdmin], Awaitable[T]],
    *,
    changes: bool = False,
    needs: Collection[str] | None = None,
) -> T:
    """Returns what a question to an admin client gives.

    Args:
        nameserver: The option as given.
        question: Called with a started client that leaves out the broker groups without a leader.
        changes: It changes something.
        needs: The broker groups without which the answer is not whole; by default all.
    """
    from dledger.client.admin.partial_cluster import PartialAdmin

    async def run() -> T:
        async with PartialAdmin(nameserver=nameservers(nameserver)) as admin:
            missing = await admin.look()
            try:
                found = await question(admin)
            except DLedgerError:
                note_missing(missing)
                raise
            note_missing(
                {name: why for name, why in missing.items() if needs is None or name in needs},
                changes=changes,
            )
            return found

    return asyncio.run(run())


def note_unreached(nameserver: str | None) -> None:
    """Notes the broker groups that do not serve, for a command that has read from all others."""

    async def nothing(_admin: PartialAdmin) -> None:
        pass

    ask(nameserver, nothing)


def note_missing(groups: Mapping[str, str], *, changes: bool = False) -> None:
    """Notes broker groups that the command needs and did not reach.

    Args:
        groups: These, each with the reason.
        changes: The others were changed.
    """
    _account.missing.update(groups)
    _account.changes = _account.changes or changes


def finish(code: int) -> int:
    """Says at the end of a command which broker groups it did not reach.

    Args:
        code: How it ended.

    Returns:
        The exit code: not 0 unless it reached all that it needs.
    """
    global _account
    missing, changes, _account = _account.missing, _account.changes, _Account()
    if not missing:
        return code
    text = ", ".join(
        f"broker group {name} was not reached ({why})" for name, why in missing.items()
    )
    if code == ExitCode.DONE:
        code = ExitCode.UNKNOWN if changes else ExitCode.FAILED
        text += ": only the others have the change" if changes else ": its part is missing above"
    note(f"error: {text}")
    return code


async def require_group(admin: AsyncAdmin, name: str) -> GroupConfig:
    """Returns the settings of a consumer group.

    Raises:
        GroupNotFoundError: (definite) No broker has it.
    """
    return await admin.inspector().group(name)
