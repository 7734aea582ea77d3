"""What each host of a cluster needs to trust the others, and nobody else: `cluster init --secure`.

Beside the plan there is a folder then:

    dledger-hosts/ca.key          signs for everybody: keep it where no server runs
    dledger-hosts/cluster.toml    the cluster's own user, who may do everything
    dledger-hosts/<host>/         belongs into /etc/dledger of that host, as it is
        dledger.toml, cluster.toml, ca.pem, host.pem, metrics.token
"""

from __future__ import annotations

import sys
from collections.abc import Sequence
from contextlib import nullcontext, redirect_stdout
from pathlib import Path
from typing import TYPE_CHECKING, Any

from cli.commands.cert import AUTHORITY, create
from cli.options import PLAN_NAME, PLAN_PLACES
from dledger.access.credentials import make_credentials, make_secret, write_credentials
from dledger.runtime.private_files import PUBLIC, make_folder, write_whole

if TYPE_CHECKING:
    from broker.cluster.plan import ClusterPlan

HOST_FOLDERS = Path("dledger-hosts")
CERTIFICATE = "host.pem"
CREDENTIALS = "cluster.toml"
METRICS_TOKEN = "metrics.token"  # noqa: S105 - a file's name


def secure_settings() -> dict[str, Any]:
    """Returns the keys of `broker.toml` by which servers use these files."""
    folder = PLAN_PLACES[-1].parent
    return {
        "tls": {
            "mode": "enforcing",
            "certificate": str(folder / CERTIFICATE),
            "ca": str(folder / AUTHORITY),
        },
        "access": {"credentials": str(folder / CREDENTIALS)},
        "metrics_token_file": str(folder / METRICS_TOKEN),
    }


def secret_files(plan: ClusterPlan) -> list[Path]:
    """Returns the files of this host that only its servers may read."""
    tables = {"tls": ("certificate", "key"), "access": ("credentials",)}
    found = [plan.broker.get(table, {}).get(key) for table, keys in tables.items() for key in keys]
    return [Path(each) for each in (*found, plan.broker.get("metrics_token_file")) if each]


def write_host_folders(
    folder: Path, hosts: Sequence[str], plan: str, *, is_quiet: bool = False
) -> None:
    """Writes a folder for each host: certificates of one authority, the cluster's user, a token.

    All are kept if they are there already: hosts can be added later. If it is to be quiet, standard
    output is left to the command.
    """
    with redirect_stdout(sys.stderr) if is_quiet else nullcontext():
        create(hosts=list(hosts), directory=folder)
    if not (folder / CREDENTIALS).exists():
        write_credentials(folder / CREDENTIALS, make_credentials())
    if not (folder / METRICS_TOKEN).exists():
        write_whole(folder / METRICS_TOKEN, make_secret().encode() + b"\n")
    for host in hosts:
        place = folder / host
        make_folder(place)
        (folder / f"{host}.pem").replace(place / CERTIFICATE)
        write_whole(place / AUTHORITY, (folder / AUTHORITY).read_bytes(), PUBLIC)
        for name in (CREDENTIALS, METRICS_TOKEN):
            write_whole(place / name, (folder / name).read_bytes())
        write_whole(place / PLAN_NAME, plan.encode(), PUBLIC)
