"""`dledger config show|set`: the effective settings of brokers."""

from __future__ import annotations

import os
from collections.abc import Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Annotated

import typer

from cli.cluster import probe
from cli.commands.cluster import PlanOption, load
from cli.commands.confirmation import confirm_losses
from cli.errors import CommandError, ExitCode, UsageError
from cli.operations.retention_change import LOG_SETTINGS, losses_by_settings
from cli.options import ExplicitYesOption, JsonOption, NameserverOption
from cli.output import print_json, print_line, print_notice, print_table
from cli.path_options import file_option
from cli.runner import run_admin
from dledger.codes import RequestCode, ResponseCode

app = typer.Typer(help="Show and change brokers' settings.", no_args_is_help=True)

_CHANGE_S = 10.0
# Settings that identify a replica. `--changed` does not list them.
_IDENTITY = frozenset(
    {"replica_id", "replicas", "data_directory", "broker_name", "cluster_name", "nameservers"}
)


Config = Annotated[
    Path | None, file_option("--config", "Read a broker.toml instead of querying brokers.")
]
Address = Annotated[
    str | None,
    typer.Option("--address", metavar="HOST:PORT", help=("Query the replica at this address.")),
]
Changed = Annotated[bool, typer.Option("--changed", help="Show only non-default settings.")]


@app.command("show")
def show(
    config: Config = None,
    address: Address = None,
    cluster: PlanOption = None,
    changed: Changed = False,
    nameserver: NameserverOption = None,
    json_output: JsonOption = False,
) -> None:
    """Show the effective settings and their defaults.

    Without --config, --cluster or --address, the leaders of all broker groups are queried. With
    --cluster, each replica is shown with the settings it will start with.
    """
    from broker.config import parse_address

    if sum(option is not None for option in (config, address, cluster)) > 1:
        raise UsageError("--config, --cluster and --address exclude one another")
    if cluster is not None:
        found = _from_plan(cluster)
    elif config is not None:
        found = {str(config): _from_file(config)}
    elif address is not None:
        parse_address(address, "--address")
        found = {address: _from_replica(address)}
    else:
        found = {target: _from_replica(target) for target in _leaders(nameserver)}
    defaults = _defaults()
    shown = {
        target: {
            name: value
            for name, value in settings.items()
            if not changed or (name not in _IDENTITY and defaults.get(name) != value)
        }
        for target, settings in found.items()
    }
    if json_output:
        print_json(shown)
        return
    for target, settings in shown.items():
        rows = [
            [name, value, "" if defaults.get(name) == value else defaults.get(name, "")]
            for name, value in settings.items()
        ]
        print_table(["setting", "value", "default, if another"], rows, title=target)


@app.command("set")
def set_(
    settings: Annotated[
        list[str],
        typer.Argument(
            metavar="NAME=VALUE", help=("Settings to change, e.g. store.retention_hours=7d.")
        ),
    ],
    cluster: PlanOption = None,
    group: Annotated[
        str | None,
        typer.Option(
            "--broker-group", "--group", help=("Change only this broker group. Default: all.")
        ),
    ] = None,
    address: Annotated[
        str | None,
        typer.Option(
            "--address", metavar="HOST:PORT", help=("Change only the replica at this address.")
        ),
    ] = None,
    yes: ExplicitYesOption = False,
    nameserver: NameserverOption = None,
    json_output: JsonOption = False,
) -> None:
    """Change the settings of running brokers, or of a cluster plan with --cluster.

    Settings that apply to a whole broker group are replicated and override broker.toml and the
    plan. Other settings apply only to the contacted replica, until it stops. The value `default`
    resets a setting. Changes to a plan take effect when the replicas restart, and every host has
    its own copy of the plan. Without --cluster and --address, a retention that would at once delete
    messages needs a confirmation.
    """
    changes = dict(map(_setting, settings))
    if cluster is not None:
        from cli.cluster.plan_editor import change_plan

        if group or address:
            raise UsageError(
                "--cluster changes all replicas of the cluster plan: edit the file to "
                "change only some"
            )
        addresses = change_plan(cluster, changes)
        text = f"{cluster} was changed: restart the replicas one at a time"
    else:
        if address and LOG_SETTINGS & changes.keys():
            print_notice(
                f"Cluster: that of {address}. Messages that are deleted at once: unknown; omit "
                "--address to count them."
            )
        addresses = [address] if address else _leaders(nameserver, group, changes, yes=yes)
        _change_all(addresses, changes)
        text = f"settings changed at {', '.join(addresses)}"
    if json_output:
        print_json({"changed": addresses, "settings": changes})
    else:
        print_line(text)


# --- private ------------------------------------------------------------------------------------


def _setting(text: str) -> tuple[str, str]:
    name, is_there, value = text.partition("=")
    if not is_there or not name.strip() or not value.strip():
        raise UsageError(f"invalid setting {text!r}: expected NAME=VALUE")
    return name.strip(), value.strip()


def _change_all(addresses: Sequence[str], changes: Mapping[str, str]) -> None:
    """Apply settings to the replicas in order.

    Raises:
        CommandError: A replica refused the change or did not respond. The message names the
            replicas already changed.
    """
    for count, target in enumerate(addresses):
        try:
            _change(target, changes)
        except CommandError as error:
            if not count:
                raise
            text = f"{error}; already changed at {', '.join(addresses[:count])}"
            raise CommandError(text, ExitCode.UNKNOWN) from error


def _change(address: str, changes: Mapping[str, str]) -> None:
    """Apply settings to one replica.

    Raises:
        CommandError: The replica refused the change as a whole, or did not respond.
    """
    # The body is in the format of Java properties.
    body = "".join(f"{name}={value}\n" for name, value in changes.items()).encode()
    code = RequestCode.UPDATE_BROKER_CONFIG
    response = probe.call(address, code, body=body, timeout_s=_CHANGE_S)
    probe.check_allowed(response, address)
    if response is None:
        text = f"{address} did not answer in time; check the outcome with `dledger config show`"
        raise CommandError(text, ExitCode.UNKNOWN)
    if response.code != ResponseCode.SUCCESS:
        raise CommandError(f"{address}: {response.remark}")


def _from_plan(path: Path) -> dict[str, dict[str, str]]:
    from dledger.config import flatten_config

    _, plan = load(path)
    return {
        each.id: dict(flatten_config(plan.config(each, environ=os.environ)))
        for each in plan.replicas()
    }


def _from_file(path: Path) -> dict[str, str]:
    from broker.config import load_broker_config
    from dledger.config import flatten_config

    return dict(flatten_config(load_broker_config(path)))


def _defaults() -> Mapping[str, str]:
    from broker.config import BrokerConfig, ReplicaConfig
    from dledger.config import flatten_config

    replica = ReplicaConfig(id="a", address="h:1", raft_address="h:2")
    config = BrokerConfig(replica_id="a", replicas=[replica], data_directory=Path())
    return {name: value for name, value in flatten_config(config) if name not in _IDENTITY}


def _from_replica(address: str) -> dict[str, str]:
    found = probe.settings(address)
    if found is None:
        raise CommandError(f"{address} does not answer")
    return found


def _leaders(
    nameserver: str | None,
    group: str | None = None,
    settings: Mapping[str, str] | None = None,
    *,
    yes: bool = False,
) -> list[str]:
    """Return the leaders' addresses, after the user has confirmed the losses of new settings."""
    if settings and LOG_SETTINGS & settings.keys():
        losses = partial(losses_by_settings, changes=settings, broker_name=group)
        confirm_losses(nameserver, losses, yes=yes)
    needs = None if group is None else [group]
    info = run_admin(nameserver, lambda admin: admin.cluster(), changes=bool(settings), needs=needs)
    found = [
        data.addresses[0]
        for name, data in sorted(info.brokers.items())
        if 0 in data.addresses and group in (None, name)
    ]
    if not found:
        raise CommandError(f"no leader {f'of {group} ' if group else ''}is known")
    return found
