"""Copying of a cluster's users, teams, settings, topics and consumer groups to one broker group.

Only missing things are created, so every step can be repeated. `dledger doctor` reports those that
exist with different values.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from typing import TYPE_CHECKING, Final

from msgspec.structs import replace

from broker.replicated.interim_subscriptions import without_subscriptions
from broker.system_topics import is_system_group, is_system_topic
from cli.diagnosis.agreement import FINDINGS_MAX, compare_groups, outdated, split_parents
from cli.errors import CommandError, ExitCode, UsageError
from dledger.codes import (
    GROUP_TOPIC_PREFIXES,
    Permission,
    ResponseCode,
)
from dledger.errors import BrokerResponseError
from dledger.findings import Level
from dledger.model import GroupConfig, TopicConfig
from dledger.remoting.bodies.migration import Metadata
from dledger.teams import Team

if TYPE_CHECKING:
    from dledger.client.admin.client import AsyncAdmin

Report = Callable[[str], None]

_TOPICS_PER_REPORT: Final = 500


async def copy_users(admin: AsyncAdmin, target: str, report: Report) -> None:
    """Copy the users of all other broker groups. The caller need not be a user of `target` yet."""
    for source in await _other_groups(admin, target):
        with _optional(f"the users of {source} were not copied", report):
            if names := await admin.migration().copy_users(source, target):
                report(f"{target}: copied {len(names):,} users with their rules from {source}")


async def join(admin: AsyncAdmin, target: str, report: Report, *, topics: bool) -> list[str]:
    """Put a broker group into service after `copy_users`, also a retired or forgotten one.

    Returns:
        The sorted names of the topics created.

    Raises:
        CommandError: Only some of the broker groups have access control, or the broker group was
            forgotten and has missed changes.
        UsageError: It was forgotten, and `topics` is false.
    """
    migration = admin.migration()
    if is_fenced := await _is_fenced(admin, target):
        if not topics:
            raise UsageError(f"{target} was forgotten, so it needs the topics: omit --no-topics")
        await _check_is_current(admin, target)
        # Without peers, it announces itself to all broker groups before it stores another id.
        await migration.remove_dedup_peer(target, target)
    with _optional("settings were not copied", report):
        await _copy_settings(admin, target, report)
        if (await migration.metadata(target)).is_retired:
            # A nameserver may have lost this mark, by which a repeated run reopens the topics.
            await migration.set_routed(target, False)
        await _end_retirement(admin, target)  # also after an older version has run `add`
    created = await extend(admin, target, report=report) if topics else []
    if is_fenced or target in await migration.unrouted():
        await _reopen_topics(admin, target)
        if is_fenced:
            others = [await migration.metadata(each) for each in await _other_groups(admin, target)]
            await migration.unfence(target, consumers_of(others))
        else:
            await migration.set_routed(target, True)
        # A running `retire` undoes these steps until it sees the routes.
        with _optional("", lambda _text: None):
            await _end_retirement(admin, target)
        await _reopen_topics(admin, target)
        report(f"{target}: accepts sends again")
    with suppress(BrokerResponseError):  # such as an older version; `doctor` reports two catalogs
        if await admin.catalog().join(target):
            report(f"{target}: dropped its own catalog, and copies that of the cluster")
    await _report_differences(admin, report)
    return created


async def extend_topics(
    admin: AsyncAdmin, target: str, names: Collection[str], report: Report
) -> list[str]:
    """Extend topics as `extend` does. A broker group without topics first gets users and settings.

    Steps that the caller lacks the permission for are skipped with a warning.
    """
    if not await _other_groups(admin, target) and not names:
        return []
    if not await _user_topics(admin, target):
        with _optional("users and settings were not copied", report, ResponseCode.NO_PERMISSION):
            await copy_users(admin, target, report)
            await _copy_settings(admin, target, report)
    created = await extend(admin, target, names, report)
    await _report_differences(admin, report)
    return created


async def extend(
    admin: AsyncAdmin,
    broker_name: str,
    names: Collection[str] = (),
    report: Report = lambda _text: None,
) -> list[str]:
    """Create the topics and consumer groups of the other broker groups in `broker_name`.

    Args:
        admin: A started client.
        broker_name: The new broker group.
        names: The topics to extend. Default: all user topics but the parents of lite topics.
        report: Receives progress lines.

    Returns:
        The sorted names of the topics created.

    Raises:
        UsageError: The broker group or a topic does not exist, or a topic is a parent.
    """
    sources = await _other_groups(admin, broker_name)
    found = await _model_topics(admin, sources)
    if unknown := sorted(set(names) - set(found)):
        raise UsageError(
            f"cannot extend {', '.join(unknown)}: no other broker group has such a topic"
        )
    if parents := sorted(name for name in names if found[name].is_lite):
        raise UsageError(
            f"cannot extend {', '.join(parents)}: a parent of lite topics lives in one broker group"
        )
    chosen = names or [
        name
        for name, config in found.items()
        if not (name.startswith(GROUP_TOPIC_PREFIXES) or config.is_lite)
    ]
    # Create consumer groups first: consumers may connect as soon as a topic exists.
    await copy_consumer_groups(admin, sources, broker_name, report)
    return await copy_topics(admin, sources, broker_name, [found[n] for n in chosen], report)


async def copy_teams(
    admin: AsyncAdmin, teams: Iterable[Team], target: str, there: Metadata, report: Report
) -> None:
    """Create the teams that `target`, whose metadata is `there`, lacks."""
    copied_count = 0
    for team in teams:
        if team.name not in there.teams:
            with _optional(
                f"team {team.name} was not copied", report, ResponseCode.INVALID_PARAMETER
            ):
                await admin.migration().create_team(target, team)
                copied_count += 1
    if copied_count:
        report(f"{target}: copied {copied_count:,} teams with their quotas")


async def copy_consumer_groups(
    admin: AsyncAdmin, sources: Iterable[str], target: str, report: Report, *, updates: bool = True
) -> None:
    """Copy the consumer groups that `target` lacks or, if `updates`, has with default settings."""
    topology = admin.topology()
    there = await topology.groups(target)
    wanted: dict[str, GroupConfig] = {}
    for source in sources:
        for name, config in (await topology.groups(source)).items():
            known = wanted.get(name) or there.get(name)
            is_news = known is None or (updates and _is_default(known) and not _is_default(config))
            if is_news and not is_system_group(name):
                wanted[name] = config
    if wanted:
        report(f"{target}: copying {len(wanted):,} consumer groups")
        await topology.extend_groups(target, wanted.values(), is_copy=True)


async def copy_topics(
    admin: AsyncAdmin,
    sources: Sequence[str],
    target: str,
    configs: Sequence[TopicConfig],
    report: Report,
) -> list[str]:
    """Create topics with their filters, request modes and bindings; return the new ones' names."""
    topology, migration = admin.topology(), admin.migration()
    # First, because consumers may read as soon as a topic exists.
    await _copy_filters(admin, sources, target, {config.name for config in configs}, report)
    created: list[str] = []
    for start in range(0, len(configs), _TOPICS_PER_REPORT):
        if start:
            report(f"{target}: has {start:,} of {len(configs):,} topics")
        some = {config.name: config for config in configs[start : start + _TOPICS_PER_REPORT]}
        if names := await topology.extend(target, some.values()):
            await _copy_later_changes(admin, sources, target, [some[name] for name in names])
            created += names
    with _optional("request modes were not copied", report, ResponseCode.NO_PERMISSION):
        there = await migration.metadata(target)
        known = {(mode.group, mode.topic) for mode in there.request_modes}
        for source in sources:
            for mode in (await migration.metadata(source)).request_modes:
                if there.has_topic(mode.topic) and (mode.group, mode.topic) not in known:
                    await migration.set_request_mode(target, mode)
                    known.add((mode.group, mode.topic))
    await _copy_bindings(admin, sources, target, report)
    return sorted(created)


async def _copy_filters(
    admin: AsyncAdmin, sources: Sequence[str], target: str, topics: set[str], report: Report
) -> None:
    """Add to the target's filters, which would otherwise be only those of the online members."""
    migration = admin.migration()
    tolerated = ResponseCode.NO_PERMISSION, ResponseCode.INVALID_PARAMETER
    with _optional("the filters of consumer groups were not copied", report, *tolerated):
        there = (await migration.metadata(target)).filters
        for source in sources:
            for topic, groups in (await migration.metadata(source)).filters.items():
                for group, filters in groups.items() if topic in topics else ():
                    known = there.setdefault(topic, {}).setdefault(group, [])
                    if missing := [each for each in filters if each not in known]:
                        known += missing
                        await migration.set_filters(target, group, topic, known)


def consumers_of(broker_groups: Iterable[Metadata]) -> dict[str, list[str]]:
    """Return each topic's consumer groups in any of the broker groups."""
    found: dict[str, set[str]] = defaultdict(set)
    for metadata in broker_groups:
        for topic, groups in metadata.consumers.items():
            found[topic].update(groups)
    return {topic: sorted(groups) for topic, groups in found.items()}


def is_writable(topic: TopicConfig) -> bool:
    """Return whether a topic accepts sends."""
    return bool(topic.permission & Permission.WRITE)


# --- private ------------------------------------------------------------------------------------


def _is_default(group: GroupConfig) -> bool:
    return without_subscriptions(group) == GroupConfig(name=group.name)


async def _is_fenced(admin: AsyncAdmin, name: str) -> bool:
    """Ask the broker group too: an interrupted `join` may have deleted the nameserver's mark.

    A tombstone counts too. Older servers ignore it, but would fence the broker group once upgraded.
    """
    migration = admin.migration()
    if name in await migration.fenced():
        return True
    with _optional("", lambda _text: None, ResponseCode.NO_PERMISSION):
        return name in await migration.forgotten() or (await migration.metadata(name)).is_fenced
    return False


async def _other_groups(admin: AsyncAdmin, name: str) -> list[str]:
    """Return the broker groups to copy from. One that was forgotten may be outdated."""
    brokers = (await admin.cluster()).brokers
    if name not in brokers:
        raise UsageError(f"there is no broker group {name}; known: {sorted(brokers)}")
    return sorted(brokers.keys() - {name} - await admin.migration().fenced())


async def _user_topics(admin: AsyncAdmin, group: str) -> dict[str, TopicConfig]:
    if (registered := (await admin.cluster()).brokers.get(group)) is None:
        raise CommandError(
            f"broker group {group} has stopped: start it, and run this command again",
            ExitCode.UNKNOWN,
        )
    return {
        name: config
        for name, config in (await admin.topology().topics(group)).items()
        if not is_system_topic(name, cluster_name=registered.cluster, broker_name=group)
    }


async def _model_topics(admin: AsyncAdmin, sources: Iterable[str]) -> dict[str, TopicConfig]:
    """Return each topic's settings, preferably from a broker group in which it is writable."""
    found: dict[str, TopicConfig] = {}
    for source in sources:
        for name, config in (await _user_topics(admin, source)).items():
            if name not in found or is_writable(config) > is_writable(found[name]):
                found[name] = config
    return found


async def _copy_bindings(
    admin: AsyncAdmin, sources: Iterable[str], target: str, report: Report
) -> None:
    migration = admin.migration()
    with _optional("bindings were not copied", report, ResponseCode.NO_PERMISSION):
        there = await migration.metadata(target)
        for source in sources:
            for topic, queue in (await migration.metadata(source)).possible_bindings():
                if there.has_topic(topic) and there.has_topic(queue):
                    await migration.copy_bindings(source, target, topic, queue)


async def _copy_later_changes(
    admin: AsyncAdmin, sources: Iterable[str], target: str, copied: Iterable[TopicConfig]
) -> None:
    """Give new topics the attributes that were changed after `copied` was read.

    Such a change was acknowledged without `target`, which did not have the topic yet.
    """
    models, there = await _model_topics(admin, sources), await admin.topology().topics(target)
    for config in copied:
        if (model := models.get(config.name)) and (own := there.get(config.name)):
            old, new = config.attributes, model.attributes
            changes = {
                name: new.get(name)
                for name in sorted({*old, *new})
                if new.get(name) != old.get(name) == own.attributes.get(name)
            }
            if changes:
                await admin.topology().change(target, own, changes)


async def _copy_settings(admin: AsyncAdmin, target: str, report: Report) -> None:
    migration = admin.migration()
    there = await migration.metadata(target)
    missing: dict[str, str] = {}
    teams: dict[str, Team] = {}
    for source in await _other_groups(admin, target):
        found = await migration.metadata(source)
        ours, theirs = (each.settings["access.credentials"] for each in (there, found))
        if ours != theirs:
            raise CommandError(
                f"access.credentials is {ours} in {target} but {theirs} in {source}: make it the "
                "same, restart the replicas and run this command again"
            )
        missing = {**found.live_settings, **missing}
        teams = {**found.teams, **teams}
    await copy_teams(admin, teams.values(), target, there, report)
    if missing := {name: text for name, text in missing.items() if name not in there.live_settings}:
        await migration.set_settings(target, missing)
        report(f"{target}: copied the settings {', '.join(sorted(missing))}")


async def _end_retirement(admin: AsyncAdmin, target: str) -> None:
    """Remove a broker group's mark, and make its built-in topics writable."""
    own = await admin.migration().metadata(target)
    if own.is_retired:
        await admin.migration().set_retired(target, False)
    for topic in own.named_topics:
        await _reopen(admin, target, topic)


async def _reopen_topics(admin: AsyncAdmin, target: str) -> None:
    """Make the topics writable again that are writable in another broker group."""
    models = await _model_topics(admin, await _other_groups(admin, target))
    for name, config in (await _user_topics(admin, target)).items():
        if name in models and is_writable(models[name]):
            await _reopen(admin, target, config)


async def _reopen(admin: AsyncAdmin, target: str, topic: TopicConfig) -> None:
    if not is_writable(topic):
        permission = topic.permission | Permission.WRITE.value
        await admin.topology().change(target, replace(topic, permission=permission), {})


async def _check_is_current(admin: AsyncAdmin, target: str) -> None:
    """Refuse outdated attributes, which could delete messages. Either side may be the right one."""
    found = await _metadata(admin)
    if down := await admin.migration().broker_groups() - found.keys():
        raise CommandError(f"{target} gets no sends until it can be compared with {min(down)}")
    current = {name: found[name] for name in await _other_groups(admin, target) if name in found}
    if texts := [*split_parents(found, target), *outdated(target, found[target], current)]:
        raise CommandError(
            f"{target} gets no sends, because it has missed changes:\n"
            + "\n".join(texts[:FINDINGS_MAX])
        )


async def _metadata(admin: AsyncAdmin) -> dict[str, Metadata]:
    names = sorted((await admin.cluster()).brokers)
    return {name: await admin.migration().metadata(name) for name in names}


async def _report_differences(admin: AsyncAdmin, report: Report) -> None:
    with _optional("the broker groups were not compared", report, ResponseCode.NO_PERMISSION):
        for finding in compare_groups(await _metadata(admin)):
            if finding.level is not Level.GOOD:
                report(f"warning: {finding.text}")


@contextmanager
def _optional(consequence: str, report: Report, *tolerated: ResponseCode) -> Iterator[None]:
    """Turn the refusal by an older broker, or one with a tolerated code, into a warning."""
    try:
        yield
    except BrokerResponseError as error:
        if error.code == ResponseCode.REQUEST_CODE_NOT_SUPPORTED:
            report(f"warning: {consequence}: {error.address} runs an older version")
        elif error.code in tolerated:
            report(f"warning: {consequence}: {error.remark}")
        else:
            raise
