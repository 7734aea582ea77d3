"""The certificates and credentials that `dledger cluster init --secure` creates.

They are written to a directory next to the cluster plan:

    dledger-hosts/ca.key          the CA's private key: keep it off the servers
    dledger-hosts/cluster.toml    the credentials of the cluster's internal superuser
    dledger-hosts/<host>/         to be copied to /etc/dledger on that host
        dledger.toml, cluster.toml, ca.pem, host.pem, metrics.token
"""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

from cli.commands.cert import CA_FILE, issue_certificates
from cli.options import PLAN_NAME, PLAN_PATHS
from dledger.access.credentials import make_credentials, make_secret, write_credentials
from dledger.runtime.private_files import PUBLIC, make_folder, write_atomic

if TYPE_CHECKING:
    from broker.cluster.plan import ClusterPlan

HOST_FOLDERS = Path("dledger-hosts")
CERTIFICATE = "host.pem"
CREDENTIALS = "cluster.toml"
METRICS_TOKEN = "metrics.token"  # noqa: S105 - a file name


def secure_settings() -> dict[str, Any]:
    """Return the `broker.toml` settings that refer to the certificate and secret files."""
    folder = PLAN_PATHS[-1].parent
    return {
        "tls": {
            "mode": "enforcing",
            "certificate": str(folder / CERTIFICATE),
            "ca": str(folder / CA_FILE),
        },
        "access": {"credentials": str(folder / CREDENTIALS)},
        "metrics_token_file": str(folder / METRICS_TOKEN),
    }


def secret_files(plan: ClusterPlan) -> list[Path]:
    """Return the files on this host that only the servers may read."""
    tables = {"tls": ("certificate", "key"), "access": ("credentials",)}
    found = [plan.broker.get(table, {}).get(key) for table, keys in tables.items() for key in keys]
    return [Path(each) for each in (*found, plan.broker.get("metrics_token_file")) if each]


def write_host_folders(folder: Path, hosts: Sequence[str], plan: str) -> None:
    """Write each host's directory: cluster plan, certificates, credentials and metrics token.

    An existing CA, credentials file and token are reused, so hosts can be added later.
    """
    issue_certificates(folder, hosts)
    if not (folder / CREDENTIALS).exists():
        write_credentials(folder / CREDENTIALS, make_credentials())
    if not (folder / METRICS_TOKEN).exists():
        write_atomic(folder / METRICS_TOKEN, make_secret().encode() + b"\n")
    for host in hosts:
        host_folder = folder / host
        make_folder(host_folder)
        (folder / f"{host}.pem").replace(host_folder / CERTIFICATE)
        write_atomic(host_folder / CA_FILE, (folder / CA_FILE).read_bytes(), PUBLIC)
        for name in (CREDENTIALS, METRICS_TOKEN):
            write_atomic(host_folder / name, (folder / name).read_bytes())
        write_atomic(host_folder / PLAN_NAME, plan.encode(), PUBLIC)
