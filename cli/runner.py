"""Execution of a command's admin operations, each on its own event loop.

If some broker groups are unreachable, an operation runs on the others. The command prints its
partial result or applies its change there. It then fails and names the unreachable broker groups.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Collection
from contextlib import suppress
from typing import TYPE_CHECKING

from cli.options import nameservers
from cli.output import print_notice
from cli.unreachable import record_unreachable
from dledger.codes import RETRY_PREFIX
from dledger.errors import (
    BrokerResponseError,
    DLedgerError,
    GroupNotFoundError,
    InvalidParameterError,
    PermissionDeniedError,
    RouteNotFoundError,
    TopicNotFoundError,
)

if TYPE_CHECKING:
    from dledger.client.admin.client import AsyncAdmin
    from dledger.client.admin.partial_cluster import PartialAdmin
    from dledger.model import GroupConfig


_ORDERED_REPLAY_LEVEL = 4
_ABSENT = (GroupNotFoundError, TopicNotFoundError, RouteNotFoundError)


def run_admin[T](
    nameserver: str | None,
    operation: Callable[[PartialAdmin], Awaitable[T]],
    *,
    changes: bool = False,
    needs: Collection[str] | None = None,
) -> T:
    """Run an operation with an admin client and return its result.

    Args:
        nameserver: The value of `--nameserver`.
        operation: Called with a started client that skips broker groups without a leader.
        changes: Whether the operation modifies the cluster.
        needs: The broker groups required for a complete result. Default: all.
    """
    from dledger.client.admin.partial_cluster import PartialAdmin

    async def run() -> T:
        async with PartialAdmin(nameserver=nameservers(nameserver)) as admin:
            missing = await admin.find_unavailable()
            needed = {name: why for name, why in missing.items() if needs is None or name in needs}
            record_unreachable(needed)
            try:
                found = await operation(admin)
            except DLedgerError as error:
                record_unreachable(missing)
                if missing and isinstance(error, _ABSENT):
                    what = "consumer group" if isinstance(error, GroupNotFoundError) else "topic"
                    text = f"unknown whether the {what} exists: it may be in {', '.join(missing)}"
                    raise type(error)(text) from error
                raise
            latest = admin.unavailable  # a deletion adds whether it was recorded
            reasons = {name: latest.get(name, why) for name, why in needed.items()}
            record_unreachable(reasons, changes=changes)
            return found

    return asyncio.run(run())


def check_broker_groups(nameserver: str | None) -> None:
    """Record which broker groups are unreachable, so that the command reports them at its end."""

    async def nothing(_admin: PartialAdmin) -> None:
        pass

    run_admin(nameserver, nothing)


async def require_group(admin: AsyncAdmin, name: str) -> GroupConfig:
    """Return the settings of a consumer group.

    Raises:
        GroupNotFoundError: The consumer group does not exist on any broker.
    """
    return await admin.inspector().group(name)


async def warn_of_omissions(admin: AsyncAdmin, group: str) -> None:
    """Print what a consumer group's figures leave out, if its brokers can tell."""
    from cli.diagnosis.causes import moment
    from cli.diagnosis.group_report import outside_the_lag

    with suppress(BrokerResponseError):
        for reason in await outside_the_lag(admin, group):
            print_notice(reason.to_text(moment))


def unseen_consumers_notice(group: str, *, may_be_lite: bool = False) -> str:
    """Return the warning for a consumer group for which `check_retry_topic` returns False."""
    subject = "Unless it has lite consumers, the messages" if may_be_lite else "The messages"
    return (
        f"Cannot see a running consumer of {group}. {subject} wait in {RETRY_PREFIX}{group}, "
        "which pull consumers and broadcasting consumers do not read."
    )


async def check_retry_topic(admin: AsyncAdmin, group: str, remedy: str) -> bool:
    """Check that a consumer group's online consumers would get a message from its retry topic.

    Returns:
        False if that is unknown, because none is online and the group has never read that topic, or
        because the user may not see them.

    Raises:
        InvalidParameterError: They do not subscribe to it, or their broker would dead-letter it.
    """
    with suppress(PermissionDeniedError):  # the action itself needs no such permission
        online = await admin.consumer_connections(group)
        if online is None:
            return await _has_read_retries(admin, group)
        if online.consume_type == "CONSUME_POP":
            return True  # the broker adds the retry topic
        if RETRY_PREFIX + group not in online.subscriptions:
            raise InvalidParameterError(
                f"the consumers of {group} do not read its retry topic, because they pull or "
                f"broadcast, or are of an earlier release and ordered or retry locally; {remedy}"
            )
        if await _has_older_leader(admin) and await _is_ordered(admin, group):
            raise InvalidParameterError(
                f"a broker of an earlier release cannot do this while the ordered consumers of "
                f"{group} run; stop them, upgrade the brokers, or {remedy}"
            )
        return True
    return False


async def check_retry(admin: AsyncAdmin, group: str) -> None:
    """Check that an operator's retry can take the place of a consumer group's own.

    Raises:
        InvalidParameterError: Its online consumers are ordered, or would not get the message.
    """
    remedy = "send the message again instead"
    with suppress(PermissionDeniedError):
        if await _is_ordered(admin, group):
            raise InvalidParameterError(
                f"the consumers of {group} are ordered, and retry a message by themselves; "
                f"restart them to retry now, or {remedy}"
            )
    await check_retry_topic(admin, group, remedy)


async def _has_read_retries(admin: AsyncAdmin, group: str) -> bool:
    with suppress(DLedgerError):
        for queue in await admin.queues(RETRY_PREFIX + group):
            if await admin.committed(group, queue) is not None:
                return True
    return False


async def _has_older_leader(admin: AsyncAdmin) -> bool:
    """Return whether a responding leader dead-letters all retries of ordered consumers."""
    for broker in (await admin.cluster()).brokers.values():
        with suppress(DLedgerError, KeyError):
            info = await admin.broker_runtime_info(broker.addresses[0])
            if int(info.get("programLevel", 0)) < _ORDERED_REPLAY_LEVEL:
                return True
    return False


async def _is_ordered(admin: AsyncAdmin, group: str) -> bool:
    from dledger.remoting.bodies.admin import PROP_ORDERED

    members = (await admin.waiting().standing(group)).held.values()
    return any(member and member.properties.get(PROP_ORDERED) == "true" for member in members)
