"""`dledger acl`: management of permissions, and analysis of denials in audit logs."""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Final

import typer

from cli.acl_roles import ROLES, rules_of
from cli.commands.confirmation import show_loss
from cli.commands.user import Name, change, find_user, print_rules, read_users, user_fields
from cli.errors import UsageError
from cli.operations import losses
from cli.options import DEFAULT_DATA, JsonOption, NameserverOption, find_plan, read_plan
from cli.output import print_json, print_line, print_notice, print_table
from cli.runner import run_admin
from cli.shell_quoting import command_line
from dledger.access.audit import FILE_NAME
from dledger.access.policies import Action, Kind, RequiredPermission, Rule, decide, make_rule
from dledger.config import expand_path
from dledger.runtime.text_files import decode_text

if TYPE_CHECKING:
    from dledger.client.admin.client import AsyncAdmin
    from dledger.client.admin.users import UserDescription

# The line format of `dledger.access.audit`, preceded by the timestamp from `logging`.
_LINE: Final = re.compile(
    r"(?P<at>\S+ \S+) \S+ (?:would be )?refused: user=(?P<user>.*?) from=(?P<source>\S*) "
    r"request=(?P<request>\S*) reason=(?P<why>.*?)(?: repeated=\d+)?$"
)
_NEED: Final = re.compile(
    r"it needs (?:(?P<actions>[A-Za-z ]+) on|a right to) (?P<kind>[A-Za-z]+):(?P<name>.*)$"
)
_ANY: Final = (Action.PUB, Action.SUB, Action.GET)  # any of these satisfies a nameserver


@dataclass(frozen=True, kw_only=True)
class Denial:
    """A request that was denied, or would be denied, according to an audit log.

    Attributes:
        user: The user name, or `(nobody)` for an anonymous client.
        source: The client's most recent address.
        why: The logged reason.
        need: The missing permission, or None if the reason is something else.
        last: The time of the most recent occurrence.
    """

    user: str
    source: str
    why: str
    need: RequiredPermission | None
    last: str


def read_denials(lines: Iterable[str]) -> list[Denial]:
    """Parse audit log lines and return the most recent of each distinct denial."""
    found: dict[tuple[str, str], Denial] = {}
    for line in lines:
        match = _LINE.match(line.rstrip("\n"))
        if match is None:
            continue
        need = _need(match["why"])
        # Unauthenticated clients can be distinguished only by their address.
        key = match["user"], match["why"] if need else f"{match['source']} {match['why']}"
        if key not in found or found[key].last <= match["at"]:
            found[key] = Denial(
                user=match["user"],
                source=match["source"],
                why=match["why"],
                need=need,
                last=match["at"],
            )
    return [found[key] for key in sorted(found)]


def still_missing(
    denials: Iterable[Denial], rules: Mapping[str, Iterable[Rule]]
) -> tuple[dict[str, dict[str, set[Action]]], list[Denial]]:
    """Work out which denials still apply under the current rules.

    Args:
        denials: Denials from audit logs.
        rules: The current rules by user. A super user has a rule on `*`.

    Returns:
        A small set of actions to grant, by user and resource, and the denials that no rule fixes.
    """
    missing: dict[str, dict[str, set[Action]]] = {}
    others: list[Denial] = []
    needs: list[tuple[str, RequiredPermission]] = []
    for denial in denials:
        if denial.need is None or denial.user not in rules:
            others.append(denial)
        elif not decide([*rules[denial.user]], denial.need, denial.source):
            needs.append((denial.user, denial.need))
    # If any of several actions suffices, prefer an action that is required anyway.
    for user, need in sorted(needs, key=lambda pair: len(pair[1].actions)):
        actions = missing.setdefault(user, {}).setdefault(f"{need.kind}:{need.name}", set())
        if actions.isdisjoint(need.actions):
            actions.add(Action.GET if Action.GET in need.actions else need.actions[0])
    return missing, others


def _need(why: str) -> RequiredPermission | None:
    match = _NEED.match(why)
    if match is None:
        return None
    try:
        listed = match["actions"]
        actions = tuple(Action(text) for text in listed.split(" or ")) if listed else _ANY
        return RequiredPermission(Kind(match["kind"]), match["name"], actions)
    except ValueError:
        return None


app = typer.Typer(help="Manage users' permissions.", no_args_is_help=True)


@app.command("list")
def list_rules(
    user: Annotated[
        str | None, typer.Option("--user", metavar="NAME", help="Show only this user's rules.")
    ] = None,
    nameserver: NameserverOption = None,
    json_output: JsonOption = False,
) -> None:
    """Show all rules."""
    users = [find_user(nameserver, user)] if user else read_users(nameserver)
    if json_output:
        print_json([user_fields(each) for each in users if each.rules])
    else:
        print_rules(users)


@app.command("roles")
def roles(
    prefix: Annotated[
        str, typer.Option("--prefix", help="Name prefix to show in the rules.")
    ] = "PREFIX",
    json_output: JsonOption = False,
) -> None:
    """Show the roles for `acl grant --role` and the rules of each."""
    shown = {name: role.rules(prefix.removesuffix("*")) for name, role in ROLES.items()}
    if json_output:
        print_json(
            [
                {
                    "role": name,
                    "task": ROLES[name].task,
                    "rules": [{"resource": r.resource, "actions": [*r.actions]} for r in rules],
                }
                for name, rules in shown.items()
            ]
        )
        return
    print_table(
        ["role", "to", "rules"],
        [[name, ROLES[name].task, "; ".join(map(str, rules))] for name, rules in shown.items()],
    )


Resource = Annotated[
    str | None,
    typer.Argument(
        metavar="RESOURCE",
        help=(
            "Topic:NAME, Group:NAME (a consumer group), User:NAME, Cluster:* or *. A "
            "trailing * matches all names with that prefix."
        ),
    ),
]
Actions = Annotated[
    list[str] | None,
    typer.Argument(metavar="ACTION", help="Pub, Sub, Create, Update, Delete, Get, List or All."),
]
Role = Annotated[
    str | None,
    typer.Option(
        "--role", help=("Grant a role instead of a RESOURCE and ACTION. See `dledger acl roles`.")
    ),
]
Prefix = Annotated[
    str | None,
    typer.Option(
        "--prefix", help=("With --role: prefix of the resource names, or '*' for all names.")
    ),
]
Add = Annotated[
    bool,
    typer.Option(
        "--add", help=("Keep the user's existing rules on the resource. Implied by --role.")
    ),
]
Sources = Annotated[
    list[str] | None,
    typer.Option(
        "--from",
        metavar="ADDRESS",
        help=(
            "Apply the rule only to this client address or network, such as 10.0.0.0/8. Repeatable."
        ),
    ),
]


@app.command("grant")
def grant(
    name: Name,
    resource: Resource = None,
    actions: Actions = None,
    role: Role = None,
    prefix: Prefix = None,
    add: Add = False,
    sources: Sources = None,
    deny: Annotated[
        bool, typer.Option("--deny", help="Deny the actions instead of allowing them.")
    ] = False,
    nameserver: NameserverOption = None,
    json_output: JsonOption = False,
) -> None:
    """Grant a user a permission or a role.

    Without --add this replaces the user's rules on the same RESOURCE: granting Pub and then Sub
    leaves only Sub. Rules on other resources are kept.
    """
    if role is None:
        if resource is None or not actions or prefix is not None:
            raise UsageError("name a RESOURCE and an ACTION, or a --role")
        rules = [make_rule(resource, actions, sources or (), allow=not deny)]
    else:
        if resource is not None or deny:
            raise UsageError("--role cannot be combined with RESOURCE, ACTION or --deny")
        rules = [
            make_rule(rule.resource, rule.actions, sources or ()) for rule in rules_of(role, prefix)
        ]
    keeps = add or role is not None
    before, after = _grant(nameserver, name, rules, keeps=keeps)
    lost = [text for text in before if text not in after]
    if json_output:
        print_json({"user": name, "rules": after, "replaced": [] if keeps else lost})
        return
    print_notice(f"{name} may now: {'; '.join(after)}")
    if lost and not keeps:
        print_notice(
            f"this grant replaced the earlier rules: {'; '.join(lost)} (use --add to keep "
            "earlier rules)"
        )


@app.command("revoke")
def revoke(
    name: Name,
    resource: Annotated[
        str | None,
        typer.Argument(metavar="RESOURCE", help=("The resource, as shown by `acl list`.")),
    ] = None,
    everything: Annotated[
        bool, typer.Option("--all", help="Remove all of the user's rules.")
    ] = False,
    nameserver: NameserverOption = None,
    json_output: JsonOption = False,
) -> None:
    """Remove a user's rules on a resource."""
    if (resource is None) != everything:
        raise UsageError("name one RESOURCE, or give --all")
    show_loss(nameserver, lambda admin: losses.of_rules(admin, name, resource))
    change(nameserver, lambda users: users.revoke(name, resource))
    if json_output:
        print_json({"user": name, "revoked": resource or "*"})


@app.command("missing")
def missing(
    files: Annotated[
        list[Path] | None,
        typer.Argument(
            metavar="FILE",
            parser=expand_path,
            help=(
                "Audit logs (`audit.log` in a server's data directory). Default: all "
                "logs under the cluster plan's data directory and ./dledger-data."
            ),
        ),
    ] = None,
    nameserver: NameserverOption = None,
    json_output: JsonOption = False,
) -> None:
    """Show the denied requests in audit logs and the commands that would allow them.

    Use this to introduce users on a running cluster (`access.report_only`). Run it on every host,
    since each has its own logs.
    """
    logs = files or _own_logs()
    lines = [
        line for file in logs for line in decode_text(file.read_bytes(), "replace").splitlines()
    ]
    users = {user.name: _effective_rules(user) for user in read_users(nameserver)}
    wanted, others = still_missing(read_denials(lines), users)
    if json_output:
        print_json(
            {
                "missing": [
                    {"user": user, "resource": resource, "actions": sorted(actions)}
                    for user, resources in wanted.items()
                    for resource, actions in sorted(resources.items())
                ],
                "others": [_denial_fields(each) for each in others],
            }
        )
        return
    for user, resources in wanted.items():
        for resource, actions in sorted(resources.items()):
            print_line(command_line("acl grant", user, resource, *sorted(actions), add=True))
    if others:
        print_table(
            ["user", "from", "last", "why"],
            [[each.user, each.source, each.last, each.why] for each in others],
        )
    if not wanted and not others:
        print_notice("the audit logs contain no request that the current rules deny")


# --- private ------------------------------------------------------------------------------------


def _own_logs() -> list[Path]:
    """Return the audit logs of the servers on this host, including rotated logs."""
    folders, found = [DEFAULT_DATA], set[Path]()
    path = find_plan()
    if path is not None:
        plan = read_plan(path)
        folders.append(plan.data_directory)
        for replica in plan.replicas():  # a replica may have its own data directory
            found.update(plan.config(replica).data_directory.glob(f"{FILE_NAME}*"))
    for folder in folders:
        # In a container, a nameserver has the whole data directory.
        found.update(folder.glob(f"*/{FILE_NAME}*"), folder.glob(f"{FILE_NAME}*"))
    if not found:
        searched = " or ".join(map(str, folders))
        raise UsageError(f"found no {FILE_NAME} under {searched}; give the audit logs as arguments")
    return sorted(found)


def _grant(
    nameserver: str | None, name: str, rules: Sequence[Rule], *, keeps: bool
) -> tuple[list[str], list[str]]:
    """Grant rules to a user. Return the user's rules on those resources before and after."""
    from dledger.client.admin.users import UserRule

    resources = {rule.resource for rule in rules}
    given = [
        UserRule(resource=r.resource, actions=r.actions, sources=r.sources, allow=r.allow)
        for r in rules
    ]

    async def operation(admin: AsyncAdmin) -> tuple[list[str], list[str]]:
        users = admin.users()

        async def held() -> list[str]:
            return [
                str(rule)
                for user in await users.list()
                if user.name == name
                for rule in _effective_rules(user)
                if rule.resource in resources
            ]

        before = await held()
        await (users.add if keeps else users.grant)(name, given)
        # A caller who may update the user but not read it sees only the granted rules.
        return before, await held() or [str(rule) for rule in rules]

    return run_admin(nameserver, operation, changes=True)


def _effective_rules(user: UserDescription) -> list[Rule]:
    from dledger.client.admin.users import checked_rule

    everything = [make_rule("*", ["All"])] if user.is_super else []
    return everything + [checked_rule(rule) for rule in user.rules]


def _denial_fields(denial: Denial) -> dict[str, str]:
    return {
        "user": denial.user,
        "from": denial.source,
        "last": denial.last,
        "reason": denial.why,
    }
