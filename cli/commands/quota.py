"""`dledger topic quota` and `dledger consumer quota|guard|priority`."""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING, Annotated

import typer

from cli.errors import UsageError
from cli.options import JsonOption, NameserverOption
from cli.output import print_json, print_line
from cli.runner import require_group, run_admin
from dledger.attributes import (
    ATTRIBUTES,
    GUARD,
    PRIORITY_FACTOR,
    QUOTA_BYTES,
    QUOTA_MESSAGES,
    REFUSE,
    WARN,
    value_of,
)
from dledger.errors import InvalidParameterError

if TYPE_CHECKING:
    from dledger.client.admin.client import AsyncAdmin

OFF = "off"
Messages = Annotated[
    str | None, typer.Option("--messages", metavar="N|off", help="Limit in messages per second.")
]
Bytes = Annotated[
    str | None, typer.Option("--bytes", metavar="N|off", help=("Limit in bytes per second."))
]
Group = Annotated[str, typer.Option("--group", help="Consumer group.")]


def topic_quota(
    topic: Annotated[str, typer.Argument(metavar="TOPIC")],
    messages: Messages = None,
    size: Bytes = None,
    nameserver: NameserverOption = None,
    json_output: JsonOption = False,
) -> None:
    """Set or show a topic's send quota, which applies in each broker group."""
    changes = _changes(messages, size)

    async def operation(admin: AsyncAdmin) -> dict[str, Mapping[str, str]]:
        if changes:
            await admin.inspector().change_topic(topic, changes)
        found = await admin.topic(topic)
        return {name: config.attributes for name, config in found.items()}

    _print_quotas(run_admin(nameserver, operation, changes=bool(changes)), json_output)


def group_quota(
    group: Group,
    messages: Messages = None,
    size: Bytes = None,
    nameserver: NameserverOption = None,
    json_output: JsonOption = False,
) -> None:
    """Set or show a consumer group's read quota, which applies on each replica."""
    changes = _changes(messages, size)

    async def operation(admin: AsyncAdmin) -> dict[str, Mapping[str, str]]:
        if changes:
            await admin.inspector().change_group(group, changes)
        return {group: await _attributes(admin, group)}

    _print_quotas(run_admin(nameserver, operation, changes=bool(changes)), json_output)


def group_guard(
    group: Group,
    mode: Annotated[
        str | None,
        typer.Argument(
            metavar="warn|refuse",
            help=("How to treat a member whose subscriptions differ from the others'."),
        ),
    ] = None,
    nameserver: NameserverOption = None,
    json_output: JsonOption = False,
) -> None:
    """Set or show whether a consumer group refuses members with different subscriptions."""
    if mode not in (None, WARN, REFUSE):
        raise UsageError(f"the mode must be {WARN} or {REFUSE}, not {mode}")

    async def operation(admin: AsyncAdmin) -> str:
        if mode is not None:
            await admin.inspector().change_group(group, {GUARD: mode})
        return (await _attributes(admin, group)).get(GUARD, "default")

    found = run_admin(nameserver, operation, changes=mode is not None)
    if json_output:
        print_json({"group": group, "guard": found})
    else:
        print_line(f"{group}: {found}")


def group_priority(
    group: Group,
    percent: Annotated[
        int | None, typer.Argument(min=0, max=100, help=ATTRIBUTES[PRIORITY_FACTOR].help)
    ] = None,
    nameserver: NameserverOption = None,
    json_output: JsonOption = False,
) -> None:
    """Set or show how strictly a consumer group follows priorities. Below 100, none starves."""

    async def operation(admin: AsyncAdmin) -> int:
        if percent is not None:
            await admin.inspector().change_group(group, {PRIORITY_FACTOR: str(percent)})
        return int(value_of(await _attributes(admin, group), PRIORITY_FACTOR, 100))

    found = run_admin(nameserver, operation, changes=percent is not None)
    if json_output:
        print_json({"group": group, "priority_factor": found})
    else:
        print_line(f"{group}: {found}%")


# --- private ------------------------------------------------------------------------------------


async def _attributes(admin: AsyncAdmin, group: str) -> Mapping[str, str]:
    return (await require_group(admin, group)).attributes


def _changes(messages: str | None, size: str | None) -> dict[str, str | None]:
    given = {
        name: text
        for name, text in ((QUOTA_MESSAGES, messages), (QUOTA_BYTES, size))
        if text is not None
    }
    try:
        for name, text in given.items():
            if text != OFF:
                ATTRIBUTES[name].parse(text)
    except InvalidParameterError as error:
        raise UsageError(str(error)) from error
    return {name: None if text == OFF else text for name, text in given.items()}


def _print_quotas(found: Mapping[str, Mapping[str, str]], json_output: bool) -> None:
    shown = {
        broker_group: {
            "messages_per_second": value_of(attributes, QUOTA_MESSAGES),
            "bytes_per_second": value_of(attributes, QUOTA_BYTES),
        }
        for broker_group, attributes in found.items()
    }
    if json_output:
        print_json(shown)
        return
    for broker_group, quotas in shown.items():
        parts = [f"{value:,g} {name.replace('_', ' ')}" for name, value in quotas.items() if value]
        print_line(f"{broker_group}: {', '.join(parts) or 'no quota'}")
