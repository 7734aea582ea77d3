"""Generator of docs/configuration.md from settings, commands and metrics. Run by `make docs`."""

from __future__ import annotations

import dataclasses
import inspect
import re
import sys
import typing
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Any
from unittest.mock import MagicMock

import typer.main

from broker.config import INTERNAL_SETTINGS, BrokerConfig, ReplicaConfig
from broker.monitoring.metrics import BrokerMetrics
from broker.replicated.live_settings import CHANGEABLE
from broker.runtime.statistics import LatencyHistogram
from cli.__main__ import app
from dledger.errors import ConfigError
from dledger.tls.acceptor import Acceptor
from dledger.tls.config import TlsSection
from interop.table import markdown_row

PAGE = Path(__file__).with_suffix(".md")
HEAD = """# Configuration and reference

The keys of `broker.toml`, the commands and the metrics, made from the code by `make docs`.

The [plan](operations.md#the-plan) of a cluster has these keys for all its replicas; `listen_host`
is then by default the replica's [own address](operations.md#ports). A replica without a plan reads
them from a file: `dledger broker start --config broker.toml`. Only `replica_id`, `replicas` and
`data_directory` are required. Sizes and times may have units. An environment variable overrides
the file: `DLEDGER_BROKER__STORE__FLUSH=async` sets `store.flush`. `dledger config show` prints the
leaders' settings in effect, with `--address HOST:PORT` those of another replica, also a few that
nobody needs to set and that are not listed here.

*group*: give it the same value on every replica of a group. *live*: can be
[changed while brokers run](operations.md#quotas-and-live-settings).

```toml
replica_id = "broker-a-0"                 # this process; one of the replicas below
data_directory = "/var/lib/dledger"
broker_name = "broker-a"
nameservers = ["10.0.0.1:9876"]
listen_host = "0.0.0.0"

[[replicas]]                              # the same list in each file of the group
id = "broker-a-0"
address = "10.0.0.1:10911"
raft_address = "10.0.0.1:10912"

[[replicas]]
id = "broker-a-1"
address = "10.0.0.2:10911"
raft_address = "10.0.0.2:10912"

[[replicas]]
id = "broker-a-2"
address = "10.0.0.3:10911"
raft_address = "10.0.0.3:10912"

[store]
retention_hours = "7d"
```
"""
NAMESERVER = """
## Nameserver

Options of `dledger nameserver start`. With `--cluster`, the plan says most of them: the `[broker]`
settings for TLS, users and load balancers count, and `nameserver_access` is `--access`.

"""
COMMANDS = """
## Commands

Every command has `--help`. Most take `--nameserver` or `DLEDGER_NAMESERVER`, and print JSON with
`--json`.

"""
EXIT_CODES = """
Exit codes: 0 done; 1 failed, what failed was not done; 2 wrong usage; 3 outcome unknown; 4 a
check found a problem; 5 a check could not decide. A command names the broker groups that it did
not reach. If it changed the others, it exits with 3: repeat it once all serve. Exceptions: after
`group add`, run `topic extend`; `user create` and `user rotate` print the secret all the same and
need it again (`--secret-from`); a second `consumer reset` or `clone` moves all queues again.
`dledger broker start` exits with 3 if its group no longer includes the replica.
"""
METRICS = """
## Metrics

Each replica with a `metrics_port` serves them at `/metrics`. Counters start at zero with the
process, those of a topic or group also after a day without traffic. The leader counts sends, each
replica the messages that it delivers. `dledger_consumer_…` cover about 2,000 pairs of topic and
group at most. `dledger_members` includes producers, and `dledger_topics` internal topics.
`dledger_messages_returned_total` and `dledger_parked_pulls` leave out RocketMQ's 5.x consumers.

"""
_ATTRIBUTE = re.compile(r"^ {4}([a-z_, ]+): (.*)$")
_EXTREMES = (-1, 10**30)


def page() -> str:
    """Return the text of the page."""
    replica = ReplicaConfig(id="a", address="127.0.0.1:1", raft_address="127.0.0.1:2")
    config = BrokerConfig(replica_id="a", replicas=[replica], data_directory=Path("data"))
    parts = [
        HEAD,
        "\n## Top level\n\n",
        _keys(config),
        "\n## `[[replicas]]`\n\n",
        _keys(replica),
    ]
    for section in dataclasses.fields(config):
        value = getattr(config, section.name)
        if dataclasses.is_dataclass(value):
            summary = (inspect.getdoc(type(value)) or "").split("\n\n")[0].replace("\n", " ")
            parts += [f"\n## `[{section.name}]`\n\n{summary}\n\n", _keys(value, f"{section.name}.")]
    parts += [NAMESERVER, _nameserver_options(), COMMANDS, _commands(), EXIT_CODES]
    return "".join([*parts, METRICS, _metrics()])


def _keys(record: object, prefix: str = "") -> str:
    """Return a table of the record's fields, excluding nested sections."""
    meanings = _meanings(type(record))
    rows = []
    for each in dataclasses.fields(record):  # type: ignore[arg-type]
        value = getattr(record, each.name)
        if dataclasses.is_dataclass(value) or each.name == "replicas":
            continue
        if prefix + each.name in INTERNAL_SETTINGS:
            continue
        needed = each.default is dataclasses.MISSING and each.default_factory is dataclasses.MISSING
        default = "*required*" if needed else _shown(value, each.name)
        live = "*live*. " if prefix + each.name in CHANGEABLE else ""
        meaning = meanings[each.name].replace("*group*. ", f"*group*{', ' if live else '. '}{live}")
        if live and "*live*" not in meaning:
            meaning = live + meaning
        allowed = _choices(type(record), each.name, meaning) or _allowed(record, each, value)
        rows.append((f"`{each.name}`", default, meaning + allowed))
    return _table(("Key", "Default", "Meaning"), rows)


def _nameserver_options() -> str:
    start = typer.main.get_command(app).commands["nameserver"].commands["start"]  # type: ignore[attr-defined]
    rows = [
        (f"`{' '.join([*each.opts, each.metavar or ''])}`".replace(" `", "`"), each.help or "")
        for each in start.params
    ]
    return _table(("Option", "Meaning"), rows)


def _commands() -> str:
    """Return a table with one row per top-level command, listing its subcommands."""
    rows = []
    for name, command in _subcommands(typer.main.get_command(app)):
        nested = [f"`{each}`" for each, _ in _subcommands(command)]
        words = f"`{name}` {', '.join(nested)}" if nested else f"`{name}`"
        rows.append((words, command.get_short_help_str(limit=200)))
    return _table(("`dledger …`", "What it does"), rows)


def _subcommands(command: Any) -> Sequence[tuple[str, Any]]:
    return list(getattr(command, "commands", {}).items())


def _metrics() -> str:
    """Return a table of the broker's metrics."""
    context: Any = MagicMock()  # an empty broker
    context.statistics.put_times = LatencyHistogram()
    context.store.rows.get.return_value = None
    rows = {
        family.name + {"counter": "_total", "info": "_info"}.get(family.type, ""): (
            ", ".join(family.samples[0].labels if family.type == "info" else family._labelnames),
            family.documentation,
        )
        for family in BrokerMetrics(context).collect()
    }
    for line in b"".join(Acceptor(TlsSection()).metrics()).decode().splitlines():
        if line.startswith("# HELP "):
            name, _, text = line.removeprefix("# HELP ").partition(" ")
            rows[name] = ("port, outcome", text)
    return _table(
        ("Name", "Labels", "Meaning"), [(f"`{name}`", *row) for name, row in rows.items()]
    )


def _table(head: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    return "\n".join(map(markdown_row, [head, ["---"] * len(head), *rows])) + "\n"


def _meanings(record: type) -> dict[str, str]:
    """Return each attribute's description from the class docstring."""
    found: dict[str, str] = {}
    names: list[str] = []
    for line in (inspect.getdoc(record) or "").partition("Attributes:\n")[2].splitlines():
        match = _ATTRIBUTE.match(line)
        if match:
            names = match[1].split(", ")
            found |= dict.fromkeys(names, match[2])
        else:
            found |= {name: f"{found[name]} {line.strip()}".rstrip() for name in names}
    return found


def _choices(record: type, name: str, meaning: str) -> str:
    """Return a sentence listing a `Literal` field's values, unless `meaning` lists them."""
    kind = typing.get_type_hints(record)[name]
    choices = [f"`{each}`" for each in typing.get_args(kind)]
    if typing.get_origin(kind) is not typing.Literal or all(each in meaning for each in choices):
        return ""
    return f" One of {', '.join(choices)}."


def _allowed(record: object, field: dataclasses.Field[object], value: object) -> str:
    """Return a sentence with the field's valid range, parsed from its validation error."""
    if isinstance(value, bool) or not isinstance(value, int | float):
        return ""
    for extreme in _EXTREMES:
        try:
            dataclasses.replace(record, **{field.name: extreme})  # type: ignore[type-var]
        except ConfigError as error:
            limits = re.fullmatch(r"must be from (\d+) to (\d+)", error.rule)
            if error.field == field.name and limits:
                low, high = (_number(int(each), field.name) for each in limits.groups())
                return f" From {low} to {high}."
    return ""


def _shown(value: object, name: str) -> str:
    if value is None:
        return "none"
    if isinstance(value, bool):
        return f"`{str(value).lower()}`"
    if isinstance(value, str):
        return f'`"{value}"`'
    text = _number(value, name) if isinstance(value, int) else str(value)
    return f'`"{text}"`' if text.endswith("B") else f"`{text}`"


def _number(value: int, name: str) -> str:
    """Format a number as in the configuration file, with a unit for round sizes."""
    if "bytes" not in name:
        return str(value)
    for shift, unit in ((30, "GiB"), (20, "MiB"), (10, "KiB")):
        if value >= 1 << shift and value % (1 << shift) == 0:
            return f"{value >> shift}{unit}"
    return str(value)


if __name__ == "__main__":
    PAGE.write_text(page(), encoding="utf-8")
    sys.stdout.write(f"{PAGE.name} written\n")
