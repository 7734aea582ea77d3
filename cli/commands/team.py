"""`dledger team`: the teams that share a cluster, with their quotas and usage."""

from __future__ import annotations

from typing import TYPE_CHECKING, Annotated, Any, Final

import msgspec
import typer

from cli.commands.confirmation import print_loss
from cli.errors import UsageError
from cli.options import JsonOption, NameserverOption
from cli.output import print_json, print_line, print_notice, print_table
from cli.runner import run_admin
from dledger.attribute_types import Count, Size
from dledger.errors import InvalidParameterError
from dledger.teams import DELIVERY_RATES, SEND_RATES, Quota, QuotaUsage, TeamChange

if TYPE_CHECKING:
    from dledger.client.admin.client import AsyncAdmin
    from dledger.client.admin.teams import TeamDescription

_COLUMNS: Final = {
    "stored": Quota.STORED_BYTES,
    "delayed": Quota.DELAYED_MESSAGES,
    "dedup ids": Quota.DEDUP_IDS,
    "topics": Quota.TOPICS,
    "groups": Quota.GROUPS,
}

_NOTES: Final = {
    Quota.STORED_BYTES: " Consumed, delayed and uncommitted messages count. With less than 96 MiB "
    "left, single sends of RocketMQ's clients are slower.",
    Quota.DEDUP_IDS: " Ack-and-send adds one for each input, to the team of the input's topic.",
    Quota.TOPICS: " Retry topics, dead-letter topics and Celery's exchanges count.",
    Quota.GROUPS: " Celery's `%readers` and `%failures` groups count.",
    **dict.fromkeys(SEND_RATES, " It makes single sends of RocketMQ's clients slower."),
    **dict.fromkeys(DELIVERY_RATES, " Each replica counts separately."),
}

Name = Annotated[str, typer.Argument(metavar="TEAM")]

app = typer.Typer(help="Manage teams and their quotas.", no_args_is_help=True)


def _flag(quota: Quota) -> str:
    return "--" + quota.removesuffix("_per_second").replace("_", "-")


def _option(quota: Quota) -> Any:
    metavar = "SIZE|off" if quota.is_size else "N|off"
    text = f"Quota of {quota.label}.{_NOTES.get(quota, '')}"
    return typer.Option(_flag(quota), metavar=metavar, help=text)


@app.command("set")
def set_team(
    name: Name,
    prefixes: Annotated[
        list[str] | None,
        typer.Option(
            "--prefix",
            metavar="PREFIX",
            help="Prefix of the team's topics and consumer groups. Repeatable; replaces the "
            "previous ones. A new team's default is its name.",
        ),
    ] = None,
    stored_bytes: Annotated[str | None, _option(Quota.STORED_BYTES)] = None,
    delayed_messages: Annotated[str | None, _option(Quota.DELAYED_MESSAGES)] = None,
    dedup_ids: Annotated[str | None, _option(Quota.DEDUP_IDS)] = None,
    topics: Annotated[str | None, _option(Quota.TOPICS)] = None,
    groups: Annotated[str | None, _option(Quota.GROUPS)] = None,
    send_messages: Annotated[str | None, _option(Quota.SEND_MESSAGES)] = None,
    send_bytes: Annotated[str | None, _option(Quota.SEND_BYTES)] = None,
    delivery_messages: Annotated[str | None, _option(Quota.DELIVERY_MESSAGES)] = None,
    delivery_bytes: Annotated[str | None, _option(Quota.DELIVERY_BYTES)] = None,
    nameserver: NameserverOption = None,
    json_output: JsonOption = False,
) -> None:
    """Create or change a team. Its quotas apply in each broker group."""
    typed = {
        Quota.STORED_BYTES: stored_bytes,
        Quota.DELAYED_MESSAGES: delayed_messages,
        Quota.DEDUP_IDS: dedup_ids,
        Quota.TOPICS: topics,
        Quota.GROUPS: groups,
        Quota.SEND_MESSAGES: send_messages,
        Quota.SEND_BYTES: send_bytes,
        Quota.DELIVERY_MESSAGES: delivery_messages,
        Quota.DELIVERY_BYTES: delivery_bytes,
    }
    quotas = {quota.value: _limit(quota, text) for quota, text in typed.items() if text is not None}
    starts = tuple(each.removesuffix("*") for each in prefixes) if prefixes else None
    try:
        TeamChange(name, starts, quotas).check()
    except InvalidParameterError as error:
        raise UsageError(str(error)) from error

    async def operation(admin: AsyncAdmin) -> TeamDescription:
        await admin.teams().set(name, prefixes=starts, **quotas)
        return await admin.teams().get(name)

    _print_team(run_admin(nameserver, operation, changes=True), json_output)


@app.command("list")
def list_teams(nameserver: NameserverOption = None, json_output: JsonOption = False) -> None:
    """List the teams, with their usage in the broker group in which it is highest."""
    teams = run_admin(nameserver, lambda admin: admin.teams().list())
    if json_output:
        print_json(msgspec.to_builtins(teams))
        return
    if not teams:
        print_line("no teams; an administrator creates one with `dledger team set`")
        return
    rows = (
        (
            team.name,
            " ".join(team.prefixes),
            *(_used_of_limit(quota, team.highest(quota)) for quota in _COLUMNS.values()),
            ", ".join(quota.label for quota in team.reached) or None,
        )
        for team in teams
    )
    print_table(("team", "prefixes", *_COLUMNS, "reached"), rows)
    for team in teams:
        _warn_of_differences(team)


@app.command("show")
def show_team(
    name: Name, nameserver: NameserverOption = None, json_output: JsonOption = False
) -> None:
    """Show a team's usage and quotas in each broker group."""
    _print_team(run_admin(nameserver, lambda admin: admin.teams().get(name)), json_output)


@app.command("delete")
def delete_team(
    name: Name, nameserver: NameserverOption = None, json_output: JsonOption = False
) -> None:
    """Delete a team and its quotas. Its topics and consumer groups stay."""

    async def operation(admin: AsyncAdmin) -> None:
        quotas = (await admin.teams().get(name)).quotas
        lifted = ", ".join(f"{quota} = {limit}" for quota, limit in quotas.items())
        await print_loss(admin, f"Quotas of {name} that are lifted: {lifted or 'none'}.")
        await admin.teams().delete(name)

    run_admin(nameserver, operation, changes=True)
    if json_output:
        print_json({"team": name, "deleted": True})
    else:
        print_line(f"deleted team {name}")


# --- private ------------------------------------------------------------------------------------


def _limit(quota: Quota, text: str) -> int | None:
    kind = Size() if quota.is_size else Count()
    try:
        return None if text == "off" else int(kind.read_typed(text))
    except ValueError:
        raise UsageError(f"{_flag(quota)} {text} is invalid: pass {kind.expected_typed}") from None


def _used_of_limit(quota: Quota, usage: QuotaUsage) -> str:
    return " of ".join(quota.show(each) for each in (usage.used, usage.limit) if each is not None)


def _share(usage: QuotaUsage) -> str | None:
    if usage.limit is None:
        return None
    return "reached" if usage.is_reached else f"{usage.used * 100 // usage.limit}%"


def _print_team(team: TeamDescription, json_output: bool) -> None:
    if json_output:
        print_json(msgspec.to_builtins(team))
        return
    print_line(f"team {team.name} owns {', '.join(f'{prefix}*' for prefix in team.prefixes)}")
    for broker_group, by_quota in team.usage.items():
        rows = []
        for quota in Quota:
            usage = by_quota[quota]
            used, limit = quota.show(usage.used), usage.limit and quota.show(usage.limit)
            rows.append((quota.label, used, limit, _share(usage), usage.largest or None))
        print_table(("resource", "used", "quota", "share", "largest"), rows, broker_group)
    _warn_of_differences(team)


def _warn_of_differences(team: TeamDescription) -> None:
    if team.missing:
        print_notice(
            f"warning: team {team.name} is absent or different in {', '.join(team.missing)}: "
            "repeat `dledger team set` with all its options"
        )
