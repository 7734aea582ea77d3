"""`dledger topic duplicates`, and the lookup behind `dledger message query --dedup-id`."""

from __future__ import annotations

from typing import TYPE_CHECKING, Annotated

import msgspec
import typer

from cli.diagnosis.causes import moment
from cli.options import JsonOption, NameserverOption
from cli.output import print_json, print_line, print_table
from cli.runner import run_admin
from cli.unreachable import record_unreachable
from dledger.errors import NotFoundError

if TYPE_CHECKING:
    from dledger.client.admin.client import AsyncAdmin
    from dledger.remoting.bodies.duplicates import DedupRecord, DroppedDuplicate


def duplicates(
    topic: Annotated[
        str, typer.Argument(metavar="TOPIC", help="Also list this topic's latest duplicates.")
    ] = "",
    nameserver: NameserverOption = None,
    json_output: JsonOption = False,
) -> None:
    """Count the messages that the current leaders have dropped for their deduplication id."""
    found = run_admin(nameserver, lambda admin: admin.duplicates(topic))
    record_unreachable(found.missing)
    if json_output:
        print_json({"counts": found.counts, "dropped": msgspec.to_builtins(found.dropped)})
    elif found.counts:
        print_table(["topic", "duplicates"], found.counts.items())
        _print_dropped(found.dropped if topic else [])
    else:
        print_line("the leaders that responded have dropped no duplicates that you may see")


def query_dedup_id(topic: str, dedup_id: str, nameserver: str | None, *, json_output: bool) -> None:
    """Print the message that a topic has under a deduplication id, and its latest duplicates."""

    async def operation(admin: AsyncAdmin) -> tuple[DedupRecord | None, list[DroppedDuplicate]]:
        record = await admin.find_dedup_id(topic, dedup_id)
        found = await admin.duplicates(topic, search=dedup_id)
        return record, [each for each in found.dropped if each.dedup_id == dedup_id]

    record, dropped = run_admin(nameserver, operation, needs=())
    if json_output:
        print_json(msgspec.to_builtins({"record": record, "dropped": dropped}))
        return
    if record is not None:
        row = record.message_id, record.offset_message_id, record.broker_name
        print_table(["id", "offset id", "broker group"], [row], title="stored")
    _print_dropped(dropped)
    if record is None:
        raise NotFoundError(
            f"topic {topic} does not have the deduplication id {dedup_id}: it was never stored, "
            "or its window has ended"
        )


def _print_dropped(dropped: list[DroppedDuplicate]) -> None:
    if dropped:
        print_table(
            ["dropped", "deduplication id", "id", "keys", "duplicate of"],
            [
                [
                    moment(each.dropped_ms),
                    each.dedup_id,
                    each.message_id,
                    " ".join(each.keys),
                    each.original_id,
                ]
                for each in dropped
            ],
            title="latest duplicates",
        )
