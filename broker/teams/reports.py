"""Each team's usage beside its quotas. Serving leader only. Reporting has no effect."""

from __future__ import annotations

import asyncio
from collections import Counter, defaultdict
from collections.abc import Iterable, Sequence

from msgspec.structs import replace

from broker.access.permissions import ADMINISTER, SEE, SEE_ALL, USE, of_topic
from broker.activity.statistics import SAMPLE_S, Flow
from broker.capacity.team_usage import HELD
from broker.context import BrokerContext
from dledger.access.policies import Kind, RequiredPermission
from dledger.remoting.bodies.teams import TeamReport
from dledger.remoting.commands import Command
from dledger.teams import AMOUNTS, DELIVERY_RATES, SEND_RATES, Quota, QuotaUsage, Team


async def team_reports(context: BrokerContext, command: Command) -> list[TeamReport]:
    """Return the teams that a request's principal may see, sorted by name."""
    teams = [team for team in context.teams.by_name.values() if sees_team(context, command, team)]
    reports = [TeamReport(team, {}) for team in teams]
    if not teams:
        return reports
    await context.usage.refresh()
    for quota in Quota:
        for report, usage in zip(reports, usage_of(context, teams, quota), strict=True):
            is_visible = _sees_name(context, command, usage.largest, quota in DELIVERY_RATES)
            report.usage[quota.value] = usage if is_visible else replace(usage, largest="")
        await asyncio.sleep(0)
    return reports


def usage_of(context: BrokerContext, teams: Sequence[Team], quota: Quota) -> list[QuotaUsage]:
    """Return the usage of each team. Cost: one pass over the topics that use the resource."""
    parts = defaultdict[str, Counter[str]](Counter)
    for name, amount in _amounts(context, quota) if teams else ():
        if amount and (owner := context.teams.owner(name)):
            parts[owner.name][name] += amount
    found = []
    for team in teams:
        own, limit = parts[team.name], team.quotas.get(quota)
        if quota in AMOUNTS:
            used = context.team_usage.used(team, quota)
            is_reached = limit is not None and used >= limit
        else:
            used = own.total()
            is_reached = context.quotas.is_throttling(team, quota, context.clock.monotonic())
        found.append(QuotaUsage(used, limit, is_reached, max(own, key=own.__getitem__, default="")))
    return found


def _amounts(context: BrokerContext, quota: Quota) -> Iterable[tuple[str, int]]:
    """Return the amounts of the topics or consumer groups. A name may occur several times."""
    now_s = context.clock.monotonic()

    def rate(flow: Flow) -> int:
        meter = flow.bytes if quota.is_size else flow.messages
        return round(meter.last(now_s, SAMPLE_S).per_second)

    if quota in SEND_RATES:
        return ((topic, rate(flow)) for topic, flow in context.statistics.topics())
    if quota in DELIVERY_RATES:
        return ((group, rate(flow)) for (group, _), flow in context.statistics.groups())
    return context.usage.by_topic(HELD[quota]).items() if quota in HELD else ()


def sees_team(context: BrokerContext, command: Command, team: Team) -> bool:
    """Return whether the principal has a rule that covers one of a team's prefixes."""
    return context.may(command, ADMINISTER) or any(
        _sees_name(context, command, f"{prefix}*", is_group)
        for prefix in team.prefixes
        for is_group in (False, True)
    )


def _sees_name(context: BrokerContext, command: Command, name: str, is_group: bool) -> bool:
    need = RequiredPermission(Kind.GROUP, name, SEE) if is_group else of_topic(name, USE)
    return context.may(command, SEE_ALL) or context.may(command, need)
