"""What a destructive command prints, and asks, before it changes anything."""

from __future__ import annotations

import sys
from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING

import typer

from cli.operations.losses import Loss, name_cluster
from cli.output import confirm, print_notice
from cli.runner import run_admin

if TYPE_CHECKING:
    from dledger.client.admin.client import AsyncAdmin

type Describe = Callable[[AsyncAdmin], Awaitable[Loss]]


async def print_loss(admin: AsyncAdmin, *lines: str) -> None:
    """Name the cluster on standard error, followed by some lines."""
    for line in (await name_cluster(admin), *lines):
        print_notice(line)


def show_loss(nameserver: str | None, describe: Describe) -> Loss:
    """Print the cluster and a description, unless that has no lines."""

    async def operation(admin: AsyncAdmin) -> Loss:
        if (loss := await describe(admin)).lines:
            await print_loss(admin, *loss.lines)
        return loss

    return run_admin(nameserver, operation, needs=())


def confirm_or_abort(question: str, outcome: str, *, needs_answer: bool = False) -> None:
    """Ask as `confirm` does. Unless the user agrees, print the outcome and end the command."""
    if not confirm(question, needs_answer=needs_answer):
        print_notice(outcome)
        raise typer.Abort


def confirm_losses(nameserver: str | None, describe: Describe, *, yes: bool = False) -> None:
    """Describe a change of settings. If it loses messages now, ask a user who is at a terminal."""
    is_attended = sys.stdin is not None and sys.stdin.isatty()  # released scripts pass no --yes
    if not show_loss(nameserver, describe).is_empty and is_attended and not yes:
        confirm_or_abort("Make the change nevertheless?", "nothing was changed")
