"""Findings about the teams that are at or near a quota. Serving leader only."""

from __future__ import annotations

from collections.abc import Callable, Iterable

from msgspec.structs import replace

from broker.capacity.team_usage import HELD
from broker.context import BrokerContext
from broker.messages.retention_policy import policy_of
from broker.monitoring.disk_usage import find_pin
from broker.monitoring.finding_texts import amount_of, describe_pin
from broker.monitoring.viewer import Viewer
from broker.reading.message_reader import MessageReader
from broker.replicated import bindings
from broker.scheduling.time_slices import paced
from broker.send.trace_share import trace_refusal
from broker.teams.reports import usage_of
from broker.topics.consumption import Consumption
from dledger.findings import WARNING_SHARE, Finding, Kind, Level
from dledger.message.trace import TRACE_TOPIC
from dledger.resources import Resource
from dledger.teams import AMOUNTS, DELIVERY_RATES, Quota, QuotaUsage, Team


class TeamFindings:
    """The source of the findings about the quotas of teams."""

    def __init__(self, context: BrokerContext, reader: MessageReader) -> None:
        self._context = context
        self._reader = reader

    async def __call__(self, viewer: Viewer) -> list[Finding]:
        """Return the findings about the teams that a viewer may see or is refused by."""
        context, pressed = self._context, list[tuple[Team, Quota, QuotaUsage]]()
        async for quota in paced(Quota):
            teams = [team for team in context.teams.by_name.values() if quota in team.quotas]
            pressed += [
                (team, quota, usage)
                for team, usage in zip(teams, usage_of(context, teams, quota), strict=True)
                if usage.is_reached
                or (quota in AMOUNTS and usage.used >= WARNING_SHARE * team.quotas[quota])
            ]
        if not pressed:
            return self._of_traces(viewer)
        topics = await self._examples(context.store.topics, viewer.sees_topic)
        groups = await self._examples(context.store.groups, viewer.sees_group)
        targets = await self._examples(context.store.topics, viewer.may_send)
        bound = await self._bound_teams(viewer)
        consumption, found = await Consumption.load(context), []
        async for team, quota, usage in paced(sorted(pressed, key=lambda it: not it[2].is_reached)):
            # The errors of those whom a quota refuses name it anyway.
            affected = groups if quota is Quota.GROUPS or quota in DELIVERY_RATES else targets
            is_routed_to = quota is Quota.STORED_BYTES and team.name in bound
            is_refused = usage.is_reached and (team.name in affected or is_routed_to)
            if not (viewer.sees_team(team) or is_refused):
                continue
            if quota is Quota.GROUPS or quota in DELIVERY_RATES:
                group = usage.largest or groups.get(team.name, "")
                found.append(_finding(team, quota, usage, group=group * viewer.sees_group(group)))
                continue
            topic = usage.largest or topics.get(team.name, "")
            finding = _finding(team, quota, usage, topic=topic * viewer.sees_topic(topic))
            if quota is Quota.STORED_BYTES:
                finding = await self._with_pin(finding, consumption, viewer)
                finding = self._with_pending(finding)
            found.append(finding)
        return found + self._of_traces(viewer)

    def _of_traces(self, viewer: Viewer) -> list[Finding]:
        if not viewer.sees_topic(TRACE_TOPIC) or not (error := trace_refusal(self._context)):
            return []
        text = str(error)
        return [Finding(kind=Kind.TEAM_QUOTA, level=Level.WARNING, text=text, topic=TRACE_TOPIC)]

    async def _examples(self, names: Iterable[str], sees: Callable[[str], bool]) -> dict[str, str]:
        """Return one visible name for each team that has any."""
        owner = self._context.teams.owner
        return {
            team.name: name async for name in paced(names) if (team := owner(name)) and sees(name)
        }

    async def _bound_teams(self, viewer: Viewer) -> set[str]:
        """Return the teams with a queue that is bound to an exchange to which a viewer may send."""
        store, owner = self._context.store, self._context.teams.owner
        return {
            team.name
            async for topic_id, queue in paced(bindings.routes(store.rows))
            if (team := owner(queue))
            and (exchange := store.topic_by_id(topic_id))
            and viewer.may_send(exchange.name)
            and bindings.rules_of(store.rows, topic_id, queue)
        }

    def _with_pending(self, finding: Finding) -> Finding:
        """Add the messages of the finding's topic that no retention deletes."""
        text = finding.text
        for resource in (Resource.TRANSACTIONS, Resource.DELAYED_MESSAGES):
            if finding.topic and (count := self._context.usage.of(resource, finding.topic)):
                text += f"; it has {amount_of(resource, count)}"
        return replace(finding, text=text)

    async def _with_pin(
        self, finding: Finding, consumption: Consumption, viewer: Viewer
    ) -> Finding:
        topic = self._context.store.topic(finding.topic)
        if topic is None or not policy_of(topic).keep_until_consumed:
            return finding
        pin = await find_pin(self._context, self._reader, consumption, topic, viewer)
        if 2 * pin.size_bytes < self._context.usage.of(Resource.STORED_BYTES, topic.name):
            return finding
        return replace(finding, text=f"{finding.text}, {describe_pin(pin)}", group=pin.group or "")


def _finding(
    team: Team, quota: Quota, usage: QuotaUsage, *, topic: str = "", group: str = ""
) -> Finding:
    verb = "has reached" if usage.is_reached else "is near"
    amounts = f"{quota.show(usage.used)} of " * (quota in AMOUNTS) + quota.show(team.quotas[quota])
    text = f"team {team.name} {verb} its quota of {quota.label} ({amounts})"
    if usage.is_reached:
        text += ", so more are refused" if quota in AMOUNTS else ", so its clients have to wait"
    if topic or group:
        subject = f"topic {topic}" if topic else f"consumer group {group}"
        text += (
            f"; {subject} uses the most" if usage.largest else f"; it has {subject}, for example"
        )
    level = Level.PROBLEM if usage.is_reached and quota in HELD else Level.WARNING
    return Finding(
        kind=Kind.TEAM_QUOTA, level=level, text=text, topic=topic, group=group, team=team.name
    )
