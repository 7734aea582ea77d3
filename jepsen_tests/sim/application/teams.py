"""The team that owns a scenario's topics and consumer groups, and has one tight quota."""

from __future__ import annotations

from typing import Final

from dledger.client.admin.client import AsyncAdmin
from dledger.teams import Quota
from jepsen_tests.sim.application.scenario import TEAM_LIMITS, Scenario

_NAME: Final = "application"
_AMPLE: Final = 1 << 24  # small enough that the brokers keep checking each send


async def set_team(admin: AsyncAdmin, scenario: Scenario) -> None:
    """Create the team."""
    quota = scenario.cluster.team_quota
    await admin.teams().set(_NAME, prefixes=_prefixes(scenario), **{quota: TEAM_LIMITS[quota]})


async def raise_quota(admin: AsyncAdmin, scenario: Scenario) -> None:
    """Raise the quota. A broker group that has lost the team does not get its prefixes back."""
    await admin.teams().set(_NAME, prefixes=None, **{scenario.cluster.team_quota: _AMPLE})


async def discrepancy(admin: AsyncAdmin, scenario: Scenario) -> str:
    """Describe a lost definition, or usage that no topic accounts for. Empty if there is none."""
    team = await admin.teams().get(_NAME)
    if team.missing or team.prefixes != _prefixes(scenario):
        return f"a broker group has lost the team: {team}"
    for broker_name, by_quota in team.usage.items():
        for quota in (Quota.STORED_BYTES, Quota.DELAYED_MESSAGES, Quota.DEDUP_IDS):
            if (usage := by_quota[quota]).used < 0 or bool(usage.used) != bool(usage.largest):
                return f"the team's {quota.label} in {broker_name} are {usage}"
    return ""


def _prefixes(scenario: Scenario) -> tuple[str, ...]:
    names = {each.name for each in scenario.topics} | {each.name for each in scenario.groups}
    return tuple(sorted({_NAME, *names}))
