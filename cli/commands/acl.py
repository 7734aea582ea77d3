"""`dledger acl`: what users may do.

What an audit log says is missing, and the rules that would allow it. Pure.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Final

import typer

from cli.commands.user import Name, change, find_user, read_users, say_rules, user_fields
from cli.errors import UsageError
from cli.options import DEFAULT_DATA, JsonOption, NameserverOption, find_plan, hosts_plan
from cli.output import note, say, say_json, say_table
from cli.roles import ROLES, rules_of
from cli.runner import ask
from cli.shell import command_line
from dledger.access.audit import FILE_NAME
from dledger.access.policies import Action, Kind, Need, Rule, decide, make_rule
from dledger.config import expand_path

if TYPE_CHECKING:
    from dledger.client.admin.client import AsyncAdmin
    from dledger.client.admin.users import UserDescription

# As `dledger.access.audit` writes them; the date is that of `logging`.
_LINE: Final = re.compile(
    r"(?P<at>\S+ \S+) \S+ (?:would be )?refused: user=(?P<user>.*?) from=(?P<source>\S*) "
    r"request=(?P<request>\S*) reason=(?P<why>.*?)(?: repeated=\d+)?$"
)
_NEED: Final = re.compile(
    r"it needs (?:(?P<actions>[A-Za-z ]+) on|a right to) (?P<kind>[A-Za-z]+):(?P<name>.*)$"
)
_ANY: Final = (Action.PUB, Action.SUB, Action.GET)  # what nameservers mean by a right


@dataclass(frozen=True, kw_only=True)
class Refusal:
    """Something that a user was refused, or would be.

    Attributes:
        user: His name; `(nobody)` for a client that names none.
        source: From where, last.
        why: The reason, if it is not a missing right.
        need: That right.
        last: When it happened last.
    """

    user: str
    source: str
    why: str
    need: Need | None
    last: str


def read_refusals(lines: Iterable[str]) -> list[Refusal]:
    """Returns what lines of an audit log refuse, each once, the newest of its kind."""
    found: dict[tuple[str, str], Refusal] = {}
    for line in lines:
        match = _LINE.match(line.rstrip("\n"))
        if match is None:
            continue
        need = _need(match["why"])
        # Whom nobody knows can be told apart by his address alone.
        key = match["user"], match["why"] if need else f"{match['source']} {match['why']}"
        if key not in found or found[key].last <= match["at"]:
            found[key] = Refusal(
                user=match["user"],
                source=match["source"],
                why=match["why"],
                need=need,
                last=match["at"],
            )
    return [found[key] for key in sorted(found)]


def still_missing(
    refusals: Iterable[Refusal], rules: Mapping[str, Iterable[Rule]]
) -> tuple[dict[str, dict[str, set[Action]]], list[Refusal]]:
    """Returns what is missing still.

    Args:
        refusals: From audit logs.
        rules: What users may do now; one who may do everything has a rule on `*`.

    Returns:
        Actions by user and resource, few that do; and what no rule can mend.
    """
    missing: dict[str, dict[str, set[Action]]] = {}
    others: list[Refusal] = []
    needs: list[tuple[str, Need]] = []
    for refusal in refusals:
        if refusal.need is None or refusal.user not in rules:
            others.append(refusal)
        elif not decide([*rules[refusal.user]], refusal.need, refusal.source):
            needs.append((refusal.user, refusal.need))
    # Where one of several actions is enough, one that is needed anyway is taken.
    for user, need in sorted(needs, key=lambda pair: len(pair[1].actions)):
        actions = missing.setdefault(user, {}).setdefault(f"{need.kind}:{need.name}", set())
        if actions.isdisjoint(need.actions):
            actions.add(Action.GET if Action.GET in need.actions else need.actions[0])
    return missing, others


def _need(why: str) -> Need | None:
    match = _NEED.match(why)
    if match is None:
        return None
    try:
        said = match["actions"]
        actions = tuple(Action(text) for text in said.split(" or ")) if said else _ANY
        return Need(Kind(match["kind"]), match["name"], actions)
    except ValueError:
        return None


app = typer.Typer(help="Manage what users may do.", no_args_is_help=True)


@app.command("list")
def list_rules(
    user: Annotated[
        str | None, typer.Option("--user", metavar="NAME", help="Only this user's rules.")
    ] = None,
    nameserver: NameserverOption = None,
    json_output: JsonOption = False,
) -> None:
    """Show all rules."""
    users = [find_user(nameserver, user)] if user else read_users(nameserver)
    if json_output:
        say_json([user_fields(each) for each in users if each.rules])
    else:
        say_rules(users)


@app.command("roles")
def roles(
    prefix: Annotated[
        str, typer.Option("--prefix", help="Show the rules as they would be with this one.")
    ] = "PREFIX",
    json_output: JsonOption = False,
) -> None:
    """Show the roles that `acl grant --role` knows, and the rules that each stands for."""
    shown = {name: role.rules(prefix.removesuffix("*")) for name, role in ROLES.items()}
    if json_output:
        say_json(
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
    say_table(
        ["role", "to", "rules"],
        [[name, ROLES[name].task, "; ".join(map(str, rules))] for name, rules in shown.items()],
    )


Resource = Annotated[
    str | None,
    typer.Argument(
        metavar="RESOURCE",
        help="Topic:NAME, Group:NAME, User:NAME, Cluster:* or *; with * at the end: all that "
        "begin so.",
    ),
]
Actions = Annotated[
    list[str] | None,
    typer.Argument(metavar="ACTION", help="Pub, Sub, Create, Update, Delete, Get, List or All."),
]
Role = Annotated[
    str | None,
    typer.Option("--role", help="Instead: all rights for a task. See `dledger acl roles`."),
]
Prefix = Annotated[
    str | None,
    typer.Option("--prefix", help="The role applies to names that begin so; '*': all."),
]
Add = Annotated[
    bool,
    typer.Option("--add", help="Keep the user's rules on the same resource. Roles always do."),
]
Sources = Annotated[
    list[str] | None,
    typer.Option(
        "--from",
        metavar="ADDRESS",
        help="Only from this address or network, such as 10.0.0.0/8. Repeatable.",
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
    deny: Annotated[bool, typer.Option("--deny", help="Forbid it instead.")] = False,
    nameserver: NameserverOption = None,
    json_output: JsonOption = False,
) -> None:
    """Give a user a right or a role.

    Without --add this replaces the user's rules on the same RESOURCE: after Pub, then Sub, only Sub
    is left. Rules on other resources stay.
    """
    if role is None:
        if resource is None or not actions or prefix is not None:
            raise UsageError("name a RESOURCE and an ACTION, or a --role")
        rules = [make_rule(resource, actions, sources or (), allow=not deny)]
    else:
        if resource is not None or deny:
            raise UsageError("--role stands alone: without RESOURCE, ACTION and --deny")
        rules = [
            make_rule(rule.resource, rule.actions, sources or ()) for rule in rules_of(role, prefix)
        ]
    keeps = add or role is not None
    before, after = _grant(nameserver, name, rules, keeps=keeps)
    lost = [text for text in before if text not in after]
    if json_output:
        say_json({"user": name, "rules": after, "replaced": [] if keeps else lost})
        return
    note(f"{name} may now: {'; '.join(after)}")
    if lost and not keeps:
        note(f"this replaced: {'; '.join(lost)} (keep it with --add)")


@app.command("revoke")
def revoke(
    name: Name,
    resource: Annotated[
        str | None, typer.Argument(metavar="RESOURCE", help="As `acl list` shows it.")
    ] = None,
    everything: Annotated[bool, typer.Option("--all", help="All rules of this user.")] = False,
    nameserver: NameserverOption = None,
    json_output: JsonOption = False,
) -> None:
    """Remove a user's rules on a resource."""
    if (resource is None) != everything:
        raise UsageError("name one RESOURCE, or say --all")
    change(nameserver, lambda users: users.revoke(name, resource))
    if json_output:
        say_json({"user": name, "revoked": resource or "*"})


@app.command("missing")
def missing(
    files: Annotated[
        list[Path] | None,
        typer.Argument(
            metavar="FILE",
            parser=expand_path,
            help="Audit logs of servers (`audit.log` in their data directories); default: all "
            "below the plan's data directory and ./dledger-data.",
        ),
    ] = None,
    nameserver: NameserverOption = None,
    json_output: JsonOption = False,
) -> None:
    """Show which requests the audit logs refuse, and the commands that allow them.

    For introducing users on a running cluster (`access.report_only`). Run it on every host, since
    each has its own logs.
    """
    logs = files or _own_logs()
    lines = [line for file in logs for line in file.read_text(errors="replace").splitlines()]
    users = {user.name: _held(user) for user in read_users(nameserver)}
    wanted, others = still_missing(read_refusals(lines), users)
    if json_output:
        say_json(
            {
                "missing": [
                    {"user": user, "resource": resource, "actions": sorted(actions)}
                    for user, resources in wanted.items()
                    for resource, actions in sorted(resources.items())
                ],
                "others": [_refusal_fields(each) for each in others],
            }
        )
        return
    for user, resources in wanted.items():
        for resource, actions in sorted(resources.items()):
            say(command_line("acl grant", user, resource, *sorted(actions), add=True))
    if others:
        say_table(
            ["user", "from", "last", "why"],
            [[each.user, each.source, each.last, each.why] for each in others],
        )
    if not wanted and not others:
        note("no request was refused")


# --- inside ---------------------------------------------------------------------------------------


def _own_logs() -> list[Path]:
    """Returns the audit logs of the servers on this host, with those that were rotated."""
    folders, found = [DEFAULT_DATA], set[Path]()
    path = find_plan()
    if path is not None:
        plan = hosts_plan(path)
        folders.append(plan.data_directory)
        for replica in plan.replicas():  # some may have a folder elsewhere
            found.update(plan.config(replica).data_directory.glob(f"{FILE_NAME}*"))
    for folder in folders:
        found.update(folder.glob(f"*/{FILE_NAME}*"))
    if not found:
        places = " or ".join(map(str, folders))
        raise UsageError(f"no {FILE_NAME} below {places}; name the files")
    return sorted(found)


def _grant(
    nameserver: str | None, name: str, rules: Sequence[Rule], *, keeps: bool
) -> tuple[list[str], list[str]]:
    """Gives a user rules; returns what he had on their resources, and what he has now."""
    from dledger.client.admin.users import UserRule

    resources = {rule.resource for rule in rules}
    given = [
        UserRule(resource=r.resource, actions=r.actions, sources=r.sources, allow=r.allow)
        for r in rules
    ]

    async def question(admin: AsyncAdmin) -> tuple[list[str], list[str]]:
        users = admin.users()

        async def held() -> list[str]:
            return [
                str(rule)
                for user in await users.list()
                if user.name == name
                for rule in _held(user)
                if rule.resource in resources
            ]

        before = await held()
        await (users.add if keeps else users.grant)(name, given)
        # Who may change a user, but not see him, hears at least what he gave.
        return before, await held() or [str(rule) for rule in rules]

    return ask(nameserver, question, changes=True)


def _held(user: UserDescription) -> list[Rule]:
    from dledger.client.admin.users import checked_rule

    everything = [make_rule("*", ["All"])] if user.is_super else []
    return everything + [checked_rule(rule) for rule in user.rules]


def _refusal_fields(refusal: Refusal) -> dict[str, str]:
    return {
        "user": refusal.user,
        "from": refusal.source,
        "last": refusal.last,
        "reason": refusal.why,
    }
