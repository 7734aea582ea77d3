"""`dledger catalog`: the broker group that owns the catalog, and the others' copies."""

from __future__ import annotations

from typing import Annotated

import msgspec
import typer

from cli.errors import UsageError
from cli.options import JsonOption, NameserverOption
from cli.output import print_json, print_line, print_notice, print_table
from cli.runner import run_admin
from dledger.catalog import NO_EPOCH, Epoch
from dledger.remoting.bodies.catalog import CatalogCopy

app = typer.Typer(help="Show and move the catalog of the cluster.", no_args_is_help=True)


@app.command("show")
def show(nameserver: NameserverOption = None, json_output: JsonOption = False) -> None:
    """Show the owner of the catalog, and each broker group's copy."""
    parts = run_admin(nameserver, lambda admin: admin.catalog().show())
    copies = dict(sorted(parts.found.items()))
    if json_output:
        described = {name: _described(copy) for name, copy in copies.items()}
        print_json({"copies": described, "missing": parts.missing})
        return
    print_table(
        ["broker group", "role", "catalog", "epoch", "version", "bytes"],
        [_row(copy) for copy in copies.values()],
    )
    if newest := max(copies.values(), key=lambda copy: copy.status.version, default=None):
        members = ", ".join(f"{name} ({state})" for name, state in newest.members.items())
        print_line(f"members: {members}" if members else "there is no catalog yet")
    for name, reason in sorted(parts.missing.items()):
        print_notice(f"warning: the copy of {name} is unknown: {reason}")


@app.command("move")
def move(
    group: Annotated[str, typer.Argument(metavar="BROKER_GROUP", help="The new owner.")],
    force: Annotated[
        bool, typer.Option("--force", help="Do not require a majority of the nameservers.")
    ] = False,
    without: Annotated[
        list[str] | None,
        typer.Option(
            "--without",
            metavar="BROKER_GROUP",
            help="With --force: skip a broker group without a leader. Changes that only it has "
            "are lost. Repeatable.",
        ),
    ] = None,
    nameserver: NameserverOption = None,
    json_output: JsonOption = False,
) -> None:
    """Make a broker group the owner of the catalog.

    All other broker groups must respond, unless they are retired or forgotten.
    """
    if without and not force:
        raise UsageError("--without can lose changes of the catalog: also give --force")
    run_admin(
        nameserver,
        lambda admin: admin.catalog().move(group, force=force, without=without or ()),
        changes=True,
        needs=(),
    )
    if json_output:
        print_json({"owner": group})
    else:
        print_line(f"{group} owns the catalog")


def _described(copy: CatalogCopy) -> dict[str, object]:
    status = copy.status
    return {
        **msgspec.structs.asdict(status),
        "catalog_id": _text(status.catalog_id),
        "promise": _text(status.promise),
        "version": {"epoch": _text(status.version.epoch), "sequence": status.version.sequence},
        "members": copy.members,
        "size_bytes": copy.size_bytes,
    }


def _row(copy: CatalogCopy) -> tuple[object, ...]:
    status = copy.status
    role = "owner" if status.is_owner else "copy" if status.version.sequence else "none"
    epochs = (_text(epoch) or "-" for epoch in (status.catalog_id, status.promise))
    return status.name, role, *epochs, status.version.sequence, copy.size_bytes


def _text(epoch: Epoch) -> str | None:
    return None if epoch == NO_EPOCH else f"{epoch.owner}@{epoch.time_ms}"
