"""`dledger message get|query|explain|trace|waiting`."""

from __future__ import annotations

import datetime
from collections.abc import Iterable
from typing import TYPE_CHECKING, Annotated, Any

import msgspec
import typer

from broker.system_topics import CARRIER_TOPICS
from cli.commands.duplicates import query_dedup_id
from cli.commands.stuck_consumers import advice_to_json, print_remedies
from cli.diagnosis.causes import Reason, moment
from cli.diagnosis.duplicates import not_found
from cli.errors import UsageError
from cli.options import JsonOption, NameserverOption
from cli.output import print_body, print_json, print_line, print_notice, print_table
from cli.runner import run_admin
from cli.unreachable import covered, record_unreachable
from dledger.errors import NotFoundError, RouteNotFoundError
from dledger.escaping import escape_line
from dledger.message.json_format import message_to_json

if TYPE_CHECKING:
    from dledger.client.admin.client import AsyncAdmin
    from dledger.client.admin.inspector import Explanation, GroupView, ReplicaCopy
    from dledger.message import ReceivedMessage
    from dledger.message.trace import Delivered, Delivering, Published, Record
    from dledger.remoting.bodies.backlogs import HalfInfo, TimerInfo

app = typer.Typer(help="Find messages and explain their delivery.", no_args_is_help=True)


@app.command("get")
def get(
    message_id: Annotated[
        str, typer.Argument(metavar="ID", help=("The message's offset ID or unique key."))
    ],
    topic: Annotated[
        str | None,
        typer.Option("--topic", help=("The message's topic; required with a unique key.")),
    ] = None,
    nameserver: NameserverOption = None,
    json_output: JsonOption = False,
) -> None:
    """Show a message."""

    async def operation(admin: AsyncAdmin) -> ReceivedMessage:
        try:
            return await admin.message(message_id, topic)
        except NotFoundError as error:
            raise await not_found(admin, topic or "", message_id, str(error)) from error

    message = run_admin(
        nameserver, operation, needs=()
    )  # other broker groups are irrelevant once found
    if json_output:
        print_json(message_to_json(message))
        return
    for name, value in _facts(message).items():
        print_line(f"{escape_line(name):<18} {escape_line(str(value))}")
    print_line("")
    print_body(message.body)


@app.command("query")
def query(
    topic: Annotated[str, typer.Argument(metavar="TOPIC")],
    key: Annotated[
        str, typer.Option("--key", help="One of the keys that the message was sent with.")
    ] = "",
    dedup_id: Annotated[
        str, typer.Option("--dedup-id", help="Show the message with this id, and its duplicates.")
    ] = "",
    lite_topic: Annotated[
        str, typer.Option("--lite-topic", metavar="NAME", help="List this lite topic's messages.")
    ] = "",
    start: Annotated[
        int, typer.Option("--offset", min=0, help="With --lite-topic: start at this offset.")
    ] = 0,
    unique: Annotated[
        bool,
        typer.Option(
            "--unique", help=("Treat --key as a unique key and find all copies of that send.")
        ),
    ] = False,
    count: Annotated[
        int, typer.Option("--count", min=1, max=1000, help=("Maximum number of messages to show."))
    ] = 64,
    nameserver: NameserverOption = None,
    json_output: JsonOption = False,
) -> None:
    """Find messages by key, deduplication id or lite topic, oldest first."""
    if sum(map(bool, (key, dedup_id, lite_topic))) != 1:
        raise UsageError("give one of --key, --dedup-id and --lite-topic")
    if (unique and not key) or (start and not lite_topic):
        raise UsageError("--unique needs --key, and --offset needs --lite-topic")
    if dedup_id:
        query_dedup_id(topic, dedup_id, nameserver, json_output=json_output)
        return

    async def operation(admin: AsyncAdmin) -> list[ReceivedMessage]:
        if lite_topic:
            return await admin.lite_messages(topic, lite_topic, start=start, count_max=count)
        found = await admin.messages_by_key(topic, key, unique=unique, count_max=count)
        if not found and not json_output:
            raise await not_found(admin, topic, key, f"no message of {topic} has the key {key}")
        return found

    messages = run_admin(nameserver, operation)
    if json_output:
        print_json([message_to_json(message) for message in messages])
        return
    if not messages:
        raise NotFoundError(f"lite topic {lite_topic} has no messages from offset {start} on")
    print_table(
        ["id", "broker group", "queue", "offset", "stored", "tags", "bytes"],
        [
            [
                message.message_id,
                message.broker_name,
                message.queue_id,
                message.queue_offset,
                _time(message.store_timestamp_ms),
                message.tags,
                len(message.body),
            ]
            for message in messages
        ],
    )


def _facts(message: ReceivedMessage) -> dict[str, Any]:
    return {
        "id": message.message_id,
        "offset id": message.offset_message_id,
        "topic": message.topic,
        "queue": f"{message.broker_name} {message.queue_id} at {message.queue_offset}",
        "tags": message.tags or "-",
        "keys": " ".join(message.keys) or "-",
        "born": f"{_time(message.born_timestamp_ms)} at {message.born_host}",
        "stored": f"{_time(message.store_timestamp_ms)} at {message.store_host}",
        "properties": " ".join(f"{k}={v}" for k, v in message.properties.items()) or "-",
    }


def _time(timestamp_ms: int) -> str:
    moment = datetime.datetime.fromtimestamp(timestamp_ms / 1000, datetime.UTC).astimezone()
    return moment.isoformat(sep=" ", timespec="milliseconds")


Topic = Annotated[
    str | None, typer.Option("--topic", help=("The message's topic; required with a unique key."))
]


def explain(
    message_id: Annotated[
        str, typer.Argument(metavar="ID", help=("The message's offset ID or unique key."))
    ],
    topic: Topic = None,
    nameserver: NameserverOption = None,
    json_output: JsonOption = False,
) -> None:
    """Show which replicas store a message and its state in each consumer group."""

    from cli.diagnosis.outcomes import MessageReport, explain_message, find_message

    async def operation(admin: AsyncAdmin) -> MessageReport:
        message = await find_message(admin, message_id, topic)
        return await explain_message(admin, message, await admin.topic_consumers(message.topic))

    report = run_admin(nameserver, operation)
    found, outcomes = report.explanation, {each.view.group: each.why for each in report.outcomes}
    if json_output:
        waiting = report.waiting and report.waiting.to_text(moment)
        print_json({**_to_json(found, outcomes), "waiting": waiting})
        return
    message = found.message
    print_line(f"message      {escape_line(message.message_id)}")
    print_line(f"queue        {message.topic} {message.broker_name} {message.queue_id}")
    print_line(f"offset       {message.queue_offset}  (physical {message.physical_offset})")
    entry = "unknown" if found.index is None else f"{found.index} of term {found.term}"
    print_line(f"log entry    {entry}")
    print_table(
        ["replica", "address", "role", "holds it"],
        [
            [
                copy.replica_id,
                copy.address,
                "leader" if copy.is_leader else "",
                _storage_state(copy),
            ]
            for copy in found.replicas
        ],
    )
    if report.waiting is not None:
        print_line(escape_line(f"the message is {report.waiting.to_text(moment)}"))
    if message.topic in CARRIER_TOPICS:
        print_line(
            "this is the waiting copy of a delayed or transactional message; "
            f"explain {escape_line(message.message_id)} with --topic for the delivered one"
        )
        return
    if not found.groups:
        print_line("no consumer group that you may see consumes the topic" + covered())
        return
    print_table(
        ["group", "offset", "passed it", "retries", "dead letters", "outcome"],
        [
            [
                view.group,
                view.consumer_offset,
                view.is_passed,
                _attempts(view),
                len(view.dead_letters),
                outcomes[view.group].to_text(moment),
            ]
            for view in found.groups
        ],
    )
    print_remedies(why.advice for why in outcomes.values())


# --- private ------------------------------------------------------------------------------------


def _storage_state(copy: ReplicaCopy) -> str:
    if copy.holds is None:
        return "no answer"
    if not copy.holds:
        return "no"
    return "on disk" if copy.is_durable else "in memory"


def _attempts(view: GroupView) -> str:
    times = [str(copy.reconsume_times or "replay") for copy in view.retries]
    return f"{len(times)} (attempts {', '.join(times)})" if times else "0"


def _to_json(found: Explanation, outcomes: dict[str, Reason]) -> dict[str, Any]:
    return {
        "message": message_to_json(found.message),
        "log_index": found.index,
        "log_term": found.term,
        "replicas": [
            {
                "replica": copy.replica_id,
                "address": copy.address,
                "leader": copy.is_leader,
                "holds": copy.holds,
                "durable": copy.is_durable,
            }
            for copy in found.replicas
        ],
        "groups": [
            {
                "group": view.group,
                "consumer_offset": view.consumer_offset,
                "passed": view.is_passed,
                "became": outcomes[view.group].to_text(moment),
                "outcome": outcomes[view.group].cause.name.lower(),
                **advice_to_json(outcomes[view.group]),
                "retries": [message_to_json(copy) for copy in view.retries],
                "dead_letters": [message_to_json(copy) for copy in view.dead_letters],
            }
            for view in found.groups
        ],
    }


_TRACES_MAX = 256


def trace(
    message_id: Annotated[
        str,
        typer.Argument(metavar="ID", help="Unique key, or a key that the message was sent with."),
    ],
    topic: Annotated[
        str | None, typer.Option("--trace-topic", help="Topic that the clients write traces to.")
    ] = None,
    nameserver: NameserverOption = None,
    json_output: JsonOption = False,
) -> None:
    """Show the trace of a message, if its clients have tracing enabled."""
    from dledger.message.trace import TRACE_TOPIC, decode_trace

    where = topic or TRACE_TOPIC

    async def operation(admin: AsyncAdmin) -> list[Record]:
        try:
            found = await admin.messages_by_key(where, message_id, count_max=_TRACES_MAX)
        except RouteNotFoundError:
            return []
        return [record for message in found for record in decode_trace(message.body)]

    rows = trace_events(message_id, run_admin(nameserver, operation))
    if not rows:
        raise NotFoundError(
            f"no trace of {message_id} in {where}{covered()}; traces exist only if the producer or "
            "consumer has tracing enabled"
        )
    if json_output:
        print_json(rows)
        return
    print_table(
        ["what", "group", "when", "took ms", "success", "attempt", "where"],
        [
            [
                row["what"],
                row["group"],
                _time(row["time_ms"]),
                row["took_ms"],
                row["success"],
                row["attempt"],
                row["where"],
            ]
            for row in rows
        ],
    )


def trace_events(message_id: str, records: Iterable[Record]) -> list[dict[str, Any]]:
    """Return a message's trace events in time order, one per send or delivery.

    Args:
        message_id: The message's ID or one of its keys.
        records: Trace records in any order. Duplicates and other messages are ignored.
    """
    from dledger.message.trace import Delivered, Delivering, Published

    wanted = [r for r in records if message_id == r.message_id or message_id in r.keys.split(" ")]
    begins = {r.request_id: r for r in wanted if isinstance(r, Delivering)}
    ends = {r.request_id: r for r in wanted if isinstance(r, Delivered)}
    rows = [_sent(r) for r in dict.fromkeys(r for r in wanted if isinstance(r, Published))]
    rows += [_consumed(begins.get(id_), ends.get(id_)) for id_ in dict.fromkeys([*begins, *ends])]
    return sorted(rows, key=lambda row: int(row["time_ms"]))


# --- private ------------------------------------------------------------------------------------


def _sent(record: Published) -> dict[str, Any]:
    return {
        "what": "sent",
        "message_id": record.message_id,
        "group": record.group,
        "time_ms": record.time_ms,
        "took_ms": record.took_ms,
        "success": record.success,
        "attempt": None,
        "where": f"{record.topic} at {record.store_host}",
    }


def _consumed(begin: Delivering | None, end: Delivered | None) -> dict[str, Any]:
    """Return the trace event of one delivery, given its `begin` and `end` records.

    Without `end`, the message is still being processed or its consumer has exited.
    """
    either = begin or end
    return {
        "what": "consumed" if end is not None else "handed out",
        "message_id": either.message_id if either is not None else "",
        "group": begin.group if begin is not None else end.group if end is not None else "",
        "time_ms": begin.time_ms if begin is not None else end.time_ms if end is not None else 0,
        "took_ms": None if end is None else end.took_ms,
        "success": None if end is None else end.success,
        "attempt": None if begin is None else begin.retries,
        "where": "",
    }


def waiting(
    topic: Annotated[str, typer.Option("--topic", help="Show only messages for this topic.")] = "",
    count: Annotated[
        int,
        typer.Option("--count", min=1, max=1000, help=("Maximum number of messages of each kind.")),
    ] = 100,
    nameserver: NameserverOption = None,
    json_output: JsonOption = False,
) -> None:
    """List delayed messages and open transactions."""

    async def operation(admin: AsyncAdmin) -> tuple[list[TimerInfo], list[HalfInfo], bool]:
        inquiry = admin.waiting()
        delayed, opened = await inquiry.timers(topic, count_max=count), await inquiry.halves()
        record_unreachable(delayed.missing | opened.missing)
        timers, half_messages = delayed.found.values(), opened.found.values()
        return (
            sorted((t for each in timers for t in each.timers), key=lambda t: t.due_ms),
            [half for each in half_messages for half in each.halves if topic in ("", half.topic)],
            all(each.is_whole for each in timers) and all(each.is_whole for each in half_messages),
        )

    timers, half_messages, is_whole = run_admin(nameserver, operation)
    if not is_whole or max(len(timers), len(half_messages)) > count:
        print_notice("the lists are incomplete; narrow them with --topic, or raise --count")
    if json_output:
        print_json(msgspec.to_builtins({"timers": timers, "transactions": half_messages}))
        return
    print_table(
        ["message", "goes to", "at", "failures"],
        [
            [t.keys or t.unique_key, t.topic, moment(t.due_ms), t.reconsume_times]
            for t in timers[:count]
        ],
        title="waiting for their time",
    )
    print_table(
        ["message", "goes to", "opened", "producer group", "asked about"],
        [
            [h.keys or h.unique_key, h.topic, moment(h.stored_ms), h.producer_group, h.checks]
            for h in half_messages[:count]
        ],
        title="open transactions",
    )
