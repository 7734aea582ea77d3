"""`dledger topic lite|purge`."""

from __future__ import annotations

from typing import TYPE_CHECKING, Annotated, Any

import msgspec
import typer

from cli.commands.confirmation import confirm_or_abort, show_loss
from cli.diagnosis.causes import moment
from cli.errors import UsageError
from cli.operations import losses
from cli.options import JsonOption, NameserverOption, YesOption
from cli.output import print_json, print_line, print_notice, print_table
from cli.runner import run_admin
from dledger.errors import InvalidParameterError
from dledger.lite import check_lite_name

if TYPE_CHECKING:
    from dledger.remoting.bodies.lite_reports import LiteLag, LiteTopicInfo

_LITE_COLUMNS = ("lite topic", "messages", "last stored")
_LITE_GROUP_COLUMNS = ("lag", "in flight", "blocked until", "subscribers")
_LAG_COLUMNS = (*_LITE_GROUP_COLUMNS, "oldest offset", "stored")


def lite(
    parent: Annotated[str, typer.Argument(metavar="PARENT")],
    group: Annotated[
        str, typer.Option("--group", help="Also show this consumer group's progress.")
    ] = "",
    after: Annotated[
        str, typer.Option("--after", metavar="NAME", help="Start after this lite topic.")
    ] = "",
    prefix: Annotated[
        str, typer.Option("--prefix", help="List only names that start with this.")
    ] = "",
    name: Annotated[
        str,
        typer.Option(
            "--lite-topic",
            metavar="NAME",
            help="Show each consumer group's lag in this lite topic.",
        ),
    ] = "",
    lagging: Annotated[
        bool, typer.Option("--lagging", help="List the lite topics in which --group lags most.")
    ] = False,
    limit: Annotated[
        int | None,
        typer.Option(
            "--limit", min=1, help="List at most this many. Default: 1000, or 20 with --lagging."
        ),
    ] = None,
    nameserver: NameserverOption = None,
    json_output: JsonOption = False,
) -> None:
    """List the lite topics of a parent topic by name or by lag, or show one of them."""
    if sum(map(bool, (name, lagging, after or prefix))) > 1:
        raise UsageError("give only one of --lite-topic, --lagging, and --prefix or --after")
    if lagging and not group:
        raise UsageError("--lagging needs --group")
    if name:
        _show_lite_topic(parent, name, group, nameserver, json_output=json_output)
        return
    if lagging:
        _show_lagging(parent, group, limit or 20, nameserver, json_output=json_output)
        return
    found = run_admin(
        nameserver,
        lambda admin: admin.lite_topics(
            parent, group=group, after=after, prefix=prefix, count_max=limit or 1000
        ),
    )
    records = [_lite_record(each) for each in found.topics]
    if json_output:
        listing = {"total": found.total, "has_more": found.has_more, "lite_topics": records}
        print_json({"topic": parent, "group": group or None, **listing})
    elif records:
        print_table(_LITE_COLUMNS + _LITE_GROUP_COLUMNS * bool(group), map(_lite_cells, records))
    else:
        which = f" that start with {prefix}" * bool(prefix) + f" after {after}" * bool(after)
        print_line(f"topic {parent} has no lite topics{which}")
    if found.has_more:
        print_notice(
            f"{len(records):,} of {found.total:,} lite topics are listed; raise --limit, or "
            f"continue with --after={found.topics[-1].name}"
        )


def purge(
    parent: Annotated[str, typer.Argument(metavar="PARENT")],
    name: Annotated[str, typer.Option("--lite-topic", metavar="NAME", help="The lite topic.")],
    yes: YesOption = False,
    nameserver: NameserverOption = None,
    json_output: JsonOption = False,
) -> None:
    """Remove the messages of one lite topic, for the lite consumers of all consumer groups.

    The parent stores the messages until retention deletes them.
    """
    try:
        check_lite_name(name)
    except InvalidParameterError as error:
        raise UsageError(str(error)) from error
    show_loss(nameserver, lambda admin: losses.of_lite_topic(admin, parent, name))
    if not yes:
        question = f"Remove all messages of lite topic {name} in {parent}?"
        confirm_or_abort(question, f"{name} was not purged")
    count = run_admin(nameserver, lambda admin: admin.purge_lite_topic(parent, name), changes=True)
    if json_output:
        print_json({"topic": parent, "lite_topic": name, "purged": count})
    else:
        print_line(f"purged {count:,} message{'s' * (count != 1)} of {name} in {parent}")


def _show_lite_topic(
    parent: str, name: str, group: str, nameserver: str | None, *, json_output: bool
) -> None:
    found = run_admin(nameserver, lambda admin: admin.lite_topic(parent, name), needs=())
    record = _lite_record(found.topic)
    lags = [
        {"group": each.group, **_lag_record(each)}
        for each in found.lags
        if group in ("", each.group)
    ]
    if json_output:
        print_json({"topic": parent, **record, "groups": lags})
        return
    print_table(_LITE_COLUMNS, [_lite_cells(record)])
    print_table(("group", *_LAG_COLUMNS), map(_lite_cells, lags))


def _show_lagging(
    parent: str, group: str, limit: int, nameserver: str | None, *, json_output: bool
) -> None:
    found = run_admin(
        nameserver,
        lambda admin: admin.lagging_lite_topics(parent, group, count_max=limit),
        needs=(),
    )
    lags = [{"name": each.name, **_lag_record(each)} for each in found.lags]
    if json_output:
        print_json(
            {"topic": parent, "group": group, "is_complete": found.is_complete, "lite_topics": lags}
        )
    elif lags:
        print_table(("lite topic", *_LAG_COLUMNS), map(_lite_cells, lags))
    else:
        print_line(f"found no lite topic of {parent} in which {group} lags")
    if not found.is_complete:
        print_notice("only a sample of the lite topics was examined, so others may lag more")


def _lag_record(lag: LiteLag) -> dict[str, Any]:
    oldest = {"oldest_offset": lag.oldest_offset, "oldest_stored_ms": lag.oldest_stored_ms}
    return msgspec.structs.asdict(lag.progress) | oldest


def _lite_record(topic: LiteTopicInfo) -> dict[str, str | int]:
    record = msgspec.structs.asdict(topic)
    progress = record.pop("progress")
    return record if progress is None else record | msgspec.structs.asdict(progress)


def _lite_cells(record: dict[str, str | int]) -> list[object]:
    return [
        (moment(int(value)) if value else None) if name.endswith("_ms") else value
        for name, value in record.items()
    ]
