"""`dledger user`: management of a cluster's users and their secrets."""

from __future__ import annotations

import math
from collections.abc import Callable, Coroutine
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from cli.commands.confirmation import show_loss
from cli.errors import CommandError, UsageError
from cli.operations import losses
from cli.options import JsonOption, NameserverOption
from cli.output import print_json, print_line, print_notice, print_table
from cli.path_options import file_option
from cli.runner import run_admin
from dledger.access.credentials import (
    Credentials,
    check_name,
    check_secret,
    make_secret,
    write_credentials,
)
from dledger.config import read_toml
from dledger.errors import DLedgerError
from dledger.units import parse_quantity

if TYPE_CHECKING:
    from dledger.client.admin.users import UserDescription, UserRule, Users

app = typer.Typer(help="Manage users.", no_args_is_help=True)

Name = Annotated[str, typer.Argument(metavar="NAME", help="The user.")]
OutOption = Annotated[
    Path | None,
    file_option(
        "--out",
        "Write the user name and secret to this file (mode 600) for "
        "DLEDGER_CREDENTIALS, instead of printing the secret.",
    ),
]
SecretFileOption = Annotated[
    Path | None,
    file_option(
        "--secret-from", "Read the secret from this credentials file. Default: generate one."
    ),
]


@app.command("list")
def list_users(nameserver: NameserverOption = None, json_output: JsonOption = False) -> None:
    """List all users except the cluster's internal user."""
    users = read_users(nameserver)
    if json_output:
        print_json([user_fields(user) for user in users])
        return
    rows = [
        [
            user.name,
            "super" if user.is_super else "normal",
            "yes" if user.is_enabled else "no",
            len(user.rules),
            f"differs in {', '.join(user.missing)}" if user.missing else "",
        ]
        for user in users
    ]
    print_table(["user", "type", "enabled", "rules", ""], rows)


@app.command("show")
def show_user(
    name: Name, nameserver: NameserverOption = None, json_output: JsonOption = False
) -> None:
    """Show a user and the user's permissions."""
    user = find_user(nameserver, name)
    if json_output:
        print_json(user_fields(user))
        return
    print_line(
        f"{user.name}: {'super' if user.is_super else 'normal'}, "
        f"{'enabled' if user.is_enabled else 'disabled'}"
    )
    if user.missing:
        print_notice(
            "this user is missing or has different settings in broker group "
            f"{', '.join(user.missing)}"
        )
    print_rules([user])


@app.command("create")
def create_user(
    name: Name,
    is_super: Annotated[
        bool, typer.Option("--super", help=("Create a super user, who has all permissions."))
    ] = False,
    secret_from: SecretFileOption = None,
    out: OutOption = None,
    nameserver: NameserverOption = None,
    json_output: JsonOption = False,
) -> None:
    """Create a user and print the secret, which is not shown again."""
    check_name(name)
    secret = _secret(name, secret_from)
    _set_secret(
        Credentials(access_key=name, secret_key=secret),
        out,
        lambda users: users.create(name, secret, is_super=is_super),
        nameserver,
        json_output=json_output,
    )


@app.command("rotate")
def rotate_secret(
    name: Name,
    grace: Annotated[
        str,
        typer.Option(metavar="TIME", help=("How long the old secret stays valid, e.g. 30m or 2d.")),
    ] = "1h",
    secret_from: SecretFileOption = None,
    out: OutOption = None,
    nameserver: NameserverOption = None,
    json_output: JsonOption = False,
) -> None:
    """Give a user a new secret and print it. The old secret stays valid for --grace."""
    secret, grace_ms = _secret(name, secret_from), _milliseconds(grace)
    _set_secret(
        Credentials(access_key=name, secret_key=secret),
        out,
        lambda users: users.update(name, secret=secret, grace_ms=grace_ms),
        nameserver,
        json_output=json_output,
    )


@app.command("update")
def update_user(
    name: Name,
    is_super: Annotated[
        bool | None,
        typer.Option(
            "--super/--normal",
            help=(
                "A super user has all permissions; a normal user has only those granted by rules."
            ),
        ),
    ] = None,
    is_enabled: Annotated[
        bool | None,
        typer.Option(
            "--enable/--disable", help=("Enable or disable the user, with immediate effect.")
        ),
    ] = None,
    nameserver: NameserverOption = None,
    json_output: JsonOption = False,
) -> None:
    """Enable or disable a user, or make it a super user."""
    if is_super is None and is_enabled is None:
        raise UsageError("nothing to change: give --super, --normal, --enable or --disable")
    change(nameserver, lambda users: users.update(name, is_super=is_super, is_enabled=is_enabled))
    if json_output:
        print_json({"user": name, "super": is_super, "enabled": is_enabled})


@app.command("delete")
def delete_user(
    name: Name, nameserver: NameserverOption = None, json_output: JsonOption = False
) -> None:
    """Delete a user and the user's rules."""
    show_loss(nameserver, lambda admin: losses.of_rules(admin, name))
    change(nameserver, lambda users: users.delete(name))
    if json_output:
        print_json({"user": name, "deleted": True})


# --- private ------------------------------------------------------------------------------------


def read_users(nameserver: str | None) -> list[UserDescription]:
    """Return the users that the caller may see."""
    return run_admin(nameserver, lambda admin: admin.users().list())


def find_user(nameserver: str | None, name: str) -> UserDescription:
    """Return the user with this name, or raise `CommandError`."""
    for user in read_users(nameserver):
        if user.name == name:
            return user
    raise CommandError(f"there is no user {name}")


def change(nameserver: str | None, work: Callable[[Users], Coroutine[Any, Any, None]]) -> None:
    """Apply a change to the users in all broker groups."""
    run_admin(nameserver, lambda admin: work(admin.users()), changes=True)


def _secret(name: str, source: Path | None) -> str:
    if source is None:
        return make_secret()
    secret = read_toml(source).get("secret_key")
    if not isinstance(secret, str):
        raise UsageError(f"{source} has no secret_key")
    check_secret(secret)
    return secret


def _set_secret(
    credentials: Credentials,
    out: Path | None,
    work: Callable[[Users], Coroutine[Any, Any, None]],
    nameserver: str | None,
    *,
    json_output: bool,
) -> None:
    """Apply a change that sets a user's secret, then print or save the secret."""
    if out is not None and out.exists():
        raise UsageError(
            f"{out} exists and is not overwritten: it may contain a secret that is in use"
        )
    try:
        change(nameserver, work)
    except DLedgerError as error:
        if not error.definite:  # the secret may be in effect on some brokers
            _show(credentials, out, json_output=json_output)
        raise
    _show(credentials, out, json_output=json_output)


def _show(credentials: Credentials, out: Path | None, *, json_output: bool) -> None:
    name, secret = credentials.access_key, credentials.secret_key
    if out is None:
        if json_output:
            print_json({"user": name, "secret_key": secret})
        else:
            print_line(secret)
        return
    try:
        write_credentials(out, credentials)
        if json_output:
            print_json({"user": name, "file": str(out)})
    except OSError as error:
        print_line(secret)  # it could not be retrieved later
        raise CommandError(f"cannot write {out}: {error.strerror or error}") from error


def _milliseconds(text: str) -> int:
    milliseconds = 0 if text == "0" else parse_quantity("grace_ms", text)
    if milliseconds is None or milliseconds == math.inf:
        raise UsageError(
            f"invalid duration {text!r}: expected a value such as 0, 90s, 30m, 2h or 1d"
        )
    return round(milliseconds)


def print_rules(users: list[UserDescription]) -> None:
    """Print a table of the users' rules."""
    rows = [
        [
            user.name,
            "allow" if rule.allow else "DENY",
            rule.resource,
            " ".join(rule.actions),
            " ".join(rule.sources) or "everywhere",
        ]
        for user in users
        for rule in user.rules
    ]
    print_table(["user", "", "resource", "actions", "from"], rows)


def user_fields(user: UserDescription) -> dict[str, object]:
    """Return the JSON representation of a user."""
    return {
        "user": user.name,
        "super": user.is_super,
        "enabled": user.is_enabled,
        "rules": [_rule_fields(rule) for rule in user.rules],
        **({"differsIn": list(user.missing)} if user.missing else {}),
    }


def _rule_fields(rule: UserRule) -> dict[str, object]:
    return {
        "resource": rule.resource,
        "actions": list(rule.actions),
        "from": list(rule.sources),
        "allow": rule.allow,
    }
