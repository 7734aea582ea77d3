"""`dledger topic disk`: disk use by topic."""

from __future__ import annotations

from typing import TYPE_CHECKING

import msgspec

from cli.options import JsonOption, NameserverOption
from cli.output import print_json, print_notice, print_table
from cli.runner import run_admin
from dledger.units import format_duration, format_size

if TYPE_CHECKING:
    from dledger.remoting.bodies.disk_usage import TopicDiskUsage

_COLUMNS = ("topic", "stored", "must stay", "delayed", "retention", "pinned by", "oldest pinned")


def disk(nameserver: NameserverOption = None, json_output: JsonOption = False) -> None:
    """Show the topics that take the most disk space, and the consumer groups that pin it."""
    parts = run_admin(nameserver, lambda admin: admin.disk_usage())
    if json_output:
        print_json({"broker_groups": msgspec.to_builtins(parts.found), "missing": parts.missing})
        return
    for name, usage in sorted(parts.found.items()):
        title = name
        if usage.log_bytes is not None and usage.usable_bytes is not None:
            used, usable = format_size(usage.log_bytes), format_size(usage.usable_bytes)
            title += f": the log takes {used} of {usable}"
        print_table(_COLUMNS, map(_row, usage.topics), title)
        if more := usage.topic_count - len(usage.topics):
            print_notice(f"{name} has {more:,} smaller topics")
    for name, why in sorted(parts.missing.items()):
        print_notice(f"the disk use of {name} is unknown: {why}")


def _row(usage: TopicDiskUsage) -> list[str | None]:
    group = "(no consumer group)" if usage.pinned_by is None else usage.pinned_by or "(hidden)"
    return [
        usage.topic,
        *map(format_size, (usage.stored_bytes, usage.kept_bytes, usage.delayed_bytes)),
        "forever" if usage.retention_ms is None else format_duration(usage.retention_ms / 1000),
        group if usage.pinned_count else None,
        format_duration(usage.pinned_age_ms / 1000) if usage.pinned_count else None,
    ]
