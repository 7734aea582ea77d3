"""`dledger export` and `dledger apply`."""

from __future__ import annotations

import json
from collections.abc import Iterable, Iterator
from itertools import compress
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Final

import typer

from cli.commands.confirmation import confirm_or_abort, print_loss
from cli.errors import CommandError, ExitCode, UsageError
from cli.operations.definition_file import SECTIONS, Definitions, parse
from cli.operations.definitions import Change, ClusterDefinitions
from cli.options import ExplicitYesOption, JsonOption, NameserverOption
from cli.output import print_json, print_line, print_notice
from cli.runner import run_admin
from cli.shell_quoting import command_line
from dledger.config import expand_path, read_toml, render_toml
from dledger.errors import DLedgerError, PermissionDeniedError

if TYPE_CHECKING:
    from dledger.client.admin.partial_cluster import PartialAdmin

_FILE_BYTES_MAX: Final = 32 * 1024 * 1024
_LISTED_MAX: Final = 20


def export(nameserver: NameserverOption = None, json_output: JsonOption = False) -> None:
    """Print the topics, consumer groups, teams and users as TOML, without secrets.

    Offsets, filters, Celery's bindings, broker settings and unknown attributes are left out, as is
    whatever your user may not see.
    """

    async def operation(admin: PartialAdmin) -> Definitions:
        cluster, sections = ClusterDefinitions(admin), []
        for section in SECTIONS:
            try:
                await cluster.load([section])
                sections.append(section)
            except PermissionDeniedError:
                print_notice(f"warning: {section} are left out, because you may not list them")
        _notify("warning: broker groups differ, so the first one counts", cluster.inconsistent())
        return {name: entries for name, entries in cluster.export().items() if name in sections}

    found = run_admin(nameserver, operation)
    if json_output:
        print_json(found)
    else:
        print_line(render_toml(found).strip())


def apply(
    file: Annotated[
        Path,
        typer.Argument(
            metavar="FILE", parser=expand_path, help="Definitions as from `export`, up to 32 MiB."
        ),
    ],
    check: Annotated[
        bool, typer.Option("--check", help="Change nothing. Exit with 6 if there is a difference.")
    ] = False,
    yes: ExplicitYesOption = False,
    nameserver: NameserverOption = None,
    json_output: JsonOption = False,
) -> None:
    """Show how the cluster differs from a file of definitions, and change it to match.

    Nothing is deleted, and settings that the file omits stay. A change after which a topic keeps
    less, such as a shorter retention, needs a confirmation. Rules replace only the user's rules on
    the same resource.
    """
    if not (document := read_toml(file, _FILE_BYTES_MAX)):
        raise UsageError(f"{file} is empty, as after an export that failed")
    wanted = parse(document)

    async def compare(admin: PartialAdmin) -> tuple[ClusterDefinitions, list[Change]]:
        cluster = ClusterDefinitions(admin)
        await cluster.load([section for section, entries in wanted.items() if entries])
        return cluster, [*cluster.compare(wanted)]

    async def show(admin: PartialAdmin) -> tuple[list[Change], bool]:
        cluster, changes = await compare(admin)
        await print_loss(admin)
        _notify("only in the cluster, and left as it is", cluster.beyond(wanted))
        for line in (line for change in changes for line in _difference(change)):
            (print_notice if json_output else print_line)(line)
        losses = [line for change in changes for line in await cluster.losses(change)]
        for line in losses:
            print_notice(line)
        return changes, bool(losses)

    async def change_all(admin: PartialAdmin) -> None:
        cluster, latest = await compare(admin)
        for change in latest:
            if change not in changes and await cluster.losses(change):
                raise CommandError(f"{change.name} has changed meanwhile: run this again")
        await _make_changes(cluster, latest)

    changes, has_losses = run_admin(nameserver, show)
    if changes and not check:
        if has_losses and not yes:
            confirm_or_abort("Give up these messages?", "nothing was changed", needs_answer=True)
        run_admin(nameserver, change_all, changes=True)
    if json_output:
        print_json({"applied": not check, "changes": [each._asdict() for each in changes]})
    else:
        total = sum(map(len, wanted.values()))
        print_line(f"{len(changes):,} of {total:,} definitions {'differ' if check else 'changed'}")
    if changes and check:
        raise typer.Exit(ExitCode.DIFFERENT)


async def _make_changes(cluster: ClusterDefinitions, changes: list[Change]) -> None:
    """Repeat refused changes while others succeed: a topic may need its team's new quota."""
    remaining = changes
    while remaining:
        refusals = [await _attempt(cluster, change) for change in remaining]
        if all(refusals):
            total = f"{len(remaining):,} of {len(changes):,} changes were refused"
            raise CommandError("; ".join([*filter(None, refusals[:_LISTED_MAX]), total]))
        remaining = [*compress(remaining, refusals)]


async def _attempt(cluster: ClusterDefinitions, change: Change) -> str | None:
    """Make a change, or return why it is refused. Raise `CommandError` after any other error."""
    try:
        await cluster.apply(change)
    except DLedgerError as error:
        text = f"{change.section}.{change.name}: {getattr(error, 'remark', error)}"
        if error.definite and not error.retryable:
            return text
        code = ExitCode.FAILED if error.definite else ExitCode.UNKNOWN
        raise CommandError(f"{text} (run this again for the remaining changes)", code) from error
    if change.section == "users" and change.is_new:
        rotation = command_line("user rotate", change.name)
        print_notice(f"user {change.name} needs a secret: run `{rotation}`")
    return None


def _difference(change: Change) -> Iterator[str]:
    yield f"{'+' if change.is_new else '~'} {change.section}.{change.name}"
    for key, value in change.after.items():
        before = change.before[key]
        if key == "rules":
            held = before[0] if before else []
            yield from (f"    - rule {json.dumps(rule)}" for rule in held if rule not in value)
            yield from (f"    + rule {json.dumps(rule)}" for rule in value if rule not in held)
        else:
            old = " or ".join(dict.fromkeys(map(json.dumps, before)))
            yield f"    {key} = {f'{old} -> ' if old else ''}{json.dumps(value)}"


def _notify(what: str, names: Iterable[str]) -> None:
    if found := list(names):
        more = f" and {len(found) - _LISTED_MAX:,} more" * (len(found) > _LISTED_MAX)
        print_notice(f"{what}: {', '.join(found[:_LISTED_MAX])}{more}")
