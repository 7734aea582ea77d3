"""The table of `dledger`'s commands. A command's modules are imported only when it is used."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Final


@dataclass(frozen=True)
class CommandEntry:
    """A command, or a group of subcommands.

    Attributes:
        source: The command's function or the group's `typer.Typer`, as `module:name`.
        summary: The first paragraph of its help, for `dledger --help`. A test compares the two.
        subcommands: The sources of subcommands that are defined outside the group's module.
    """

    source: str
    summary: str
    subcommands: Mapping[str, str] = field(default_factory=dict)


# The commands under their headings in `dledger --help`.
SECTIONS: Final = {
    "Local cluster": {
        "up": CommandEntry(
            "cli.commands.up:up", "Start a cluster on this machine and wait until it is ready."
        ),
        "down": CommandEntry(
            "cli.commands.up:down", "Stop a cluster that `dledger up` started. Its data is kept."
        ),
        "status": CommandEntry(
            "cli.commands.up:status",
            "Show every nameserver and replica: role, term, log positions, site and standby lag.",
        ),
        "demo": CommandEntry(
            "cli.commands.demo:demo",
            "Start three replicas, kill the leader during sends, and verify the messages.",
        ),
    },
    "Messages and consumers": {
        "produce": CommandEntry(
            "cli.commands.produce:produce",
            "Send each line of a file or of standard input as a message.",
        ),
        "consume": CommandEntry(
            "cli.commands.consume:consume",
            "Print messages, one per line, and commit the consumer group's offsets.",
        ),
        "run": CommandEntry(
            "cli.commands.run:run",
            "Run an application's handlers and schedules until SIGTERM or Ctrl-C.",
        ),
        "topic": CommandEntry(
            "cli.commands.topic:app",
            "Create, change, show and delete topics.",
            {
                "disk": "cli.commands.topic_disk:disk",
                "duplicates": "cli.commands.duplicates:duplicates",
                "lite": "cli.commands.lite_topics:lite",
                "purge": "cli.commands.lite_topics:purge",
                "quota": "cli.commands.quota:topic_quota",
            },
        ),
        "consumer": CommandEntry(
            "cli.commands.consumer:app",
            "Inspect consumer groups and manage their offsets.",
            {
                "quota": "cli.commands.quota:group_quota",
                "guard": "cli.commands.quota:group_guard",
                "priority": "cli.commands.quota:group_priority",
                "pause": "cli.commands.job:pause",
                "resume": "cli.commands.job:resume",
                "retries": "cli.commands.job:retries",
                "why": "cli.commands.stuck_consumers:why",
                "history": "cli.commands.stuck_consumers:history",
            },
        ),
        "message": CommandEntry(
            "cli.commands.message:app",
            "Find messages and explain their delivery.",
            {
                "explain": "cli.commands.message:explain",
                "waiting": "cli.commands.message:waiting",
                "retry": "cli.commands.stuck_consumers:retry",
                "skip": "cli.commands.stuck_consumers:skip",
                "give-up": "cli.commands.stuck_consumers:give_up",
                "trace": "cli.commands.message:trace",
            },
        ),
        "job": CommandEntry("cli.commands.job:app", "List, retry, snooze and cancel jobs."),
        "dlq": CommandEntry("cli.commands.dlq:app", "Show, replay and delete dead letters."),
        "outbox": CommandEntry(
            "cli.commands.outbox:app", "List, retry and drop the stuck rows of an outbox."
        ),
    },
    "Monitoring": {
        "doctor": CommandEntry(
            "cli.commands.doctor:doctor",
            "Check servers, sites, disks, limits, quotas, clocks, versions, settings, users and "
            "consumers.",
        ),
        "console": CommandEntry(
            "cli.commands.console:console",
            "Serve the web console, which shows cluster problems and why messages are not "
            "consumed.",
        ),
    },
    "Deployment and operations": {
        "cluster": CommandEntry(
            "cli.commands.cluster:app", "Plan and run a cluster on several hosts."
        ),
        "service": CommandEntry(
            "cli.commands.service:app", "Run this host's servers under systemd."
        ),
        "config": CommandEntry("cli.commands.config:app", "Show and change brokers' settings."),
        "export": CommandEntry(
            "cli.commands.definitions:export",
            "Print the topics, consumer groups, teams and users as TOML, without secrets.",
        ),
        "apply": CommandEntry(
            "cli.commands.definitions:apply",
            "Show how the cluster differs from a file of definitions, and change it to match.",
        ),
        "broker-group": CommandEntry(
            "cli.commands.broker_group:app",
            "Manage broker groups and their replicas. Alias: `dledger group`.",
        ),
        "catalog": CommandEntry(
            "cli.commands.catalog:app", "Show and move the catalog of the cluster."
        ),
        "replica": CommandEntry(
            "cli.commands.replica:app", "Rebuild a replica, or wait until it is up to date."
        ),
        "site": CommandEntry(
            "cli.commands.site:app",
            "List the sites of a cluster, switch between them, and recover lost messages.",
        ),
        "backup": CommandEntry(
            "cli.commands.backup:backup", "Back up broker groups while they are running."
        ),
        "restore": CommandEntry(
            "cli.commands.backup:restore", "Create the data of a new cluster from a backup."
        ),
        "nameserver": CommandEntry("cli.commands.servers:nameserver_app", "Run a nameserver."),
        "broker": CommandEntry("cli.commands.servers:broker_app", "Run a broker replica."),
    },
    "Security and teams": {
        "cert": CommandEntry("cli.commands.cert:app", "Create and show certificates for TLS."),
        "user": CommandEntry("cli.commands.user:app", "Manage users."),
        "acl": CommandEntry("cli.commands.acl:app", "Manage users' permissions."),
        "team": CommandEntry("cli.commands.team:app", "Manage teams and their quotas."),
    },
    "Benchmarks and fault tests": {
        "bench": CommandEntry(
            "cli.commands.bench:bench",
            "Measure a cluster's throughput and latency for sending and consuming.",
        ),
        "jepsen": CommandEntry(
            "jepsen_tests.commands:app", "Fault injection, simulation and history checks."
        ),
    },
}

COMMANDS: Final = {name: entry for section in SECTIONS.values() for name, entry in section.items()}
