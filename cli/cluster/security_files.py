"""The certificates and credentials that `dledger cert create` and `dledger cluster` write.

`cluster init --secure` writes them to a directory next to the cluster plan:

    dledger-hosts/ca.key          the CA's private key: keep it off the servers
    dledger-hosts/cluster.toml    the credentials of the cluster's internal superuser
    dledger-hosts/<host>/         to be copied to /etc/dledger on that host
        dledger.toml, cluster.toml, ca.pem, host.pem, metrics.token
"""

from __future__ import annotations

import datetime
from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

from cli.cluster.layout import PLAN_NAME, PLAN_PATHS
from cli.errors import CommandError, UsageError
from cli.output import print_notice
from dledger.access.credentials import make_credentials, make_secret, write_credentials
from dledger.runtime.private_files import PRIVATE, PUBLIC, make_folder, write_atomic

if TYPE_CHECKING:
    from broker.cluster.plan import ClusterPlan
    from dledger.tls.certificates import Issued

CA_FILE, CA_KEY_FILE = "ca.pem", "ca.key"
DAYS = 825
HOST_FOLDERS = Path("dledger-hosts")
SHARED_FOLDER = "servers"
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
    for host, certificate in zip(hosts, issue_certificates(folder, hosts), strict=True):
        _fill_server_folder(folder, host, certificate.read_bytes())
        certificate.unlink()
        write_atomic(folder / host / PLAN_NAME, plan.encode(), PUBLIC)


def write_shared_folder(folder: Path, hosts: Sequence[str], days: int) -> Path:
    """Write one directory for all servers, with a certificate for all hosts, and return it.

    An existing CA, credentials file and token are reused.
    """
    from dledger.tls.certificates import make_certificate

    authority, is_new = _load_or_create_ca(folder)
    issued = make_certificate(authority, SHARED_FOLDER, _names(",".join(hosts)), days=days)
    if is_new:
        _save_ca(folder, authority)
    _fill_server_folder(folder, SHARED_FOLDER, issued.pem)
    return folder / SHARED_FOLDER


def _fill_server_folder(folder: Path, name: str, certificate: bytes) -> None:
    """Write a subdirectory with a certificate and the files that all servers share."""
    if not (folder / CREDENTIALS).exists():
        write_credentials(folder / CREDENTIALS, make_credentials())
    if not (folder / METRICS_TOKEN).exists():
        write_atomic(folder / METRICS_TOKEN, make_secret().encode() + b"\n")
    make_folder(folder / name)
    write_atomic(folder / name / CERTIFICATE, certificate)
    write_atomic(folder / name / CA_FILE, (folder / CA_FILE).read_bytes(), PUBLIC)
    for shared in (CREDENTIALS, METRICS_TOKEN):
        write_atomic(folder / name / shared, (folder / shared).read_bytes())


def issue_certificates(
    directory: Path, hosts: Sequence[str], clients: Sequence[str] = (), days: int = DAYS
) -> list[Path]:
    """Write a certificate for each host and client, and the CA if it is new. Return the files."""
    servers = [_names(text) for text in hosts]
    if not servers and not clients:
        raise UsageError("name at least one HOST, or a client with --client")
    files = [names[0] for names in servers] + list(clients)
    for name in files:
        if name in (".", "..") or "/" in name or f"{name}.pem" == CA_FILE:
            raise UsageError(f"{name!r} cannot be used as the certificate's file name")
        if files.count(name) > 1:
            raise UsageError(f"{name} is named twice")
    from dledger.tls.certificates import make_certificate

    authority, is_new = _load_or_create_ca(directory)
    issued = {
        names[0]: make_certificate(authority, names[0], names, days=days) for names in servers
    }
    issued |= {name: make_certificate(authority, name, days=days) for name in clients}
    if is_new:  # save the CA last, so that a failure leaves no files behind
        _save_ca(directory, authority)
    return [_write(directory / f"{name}.pem", each.pem) for name, each in issued.items()]


def _names(text: str) -> list[str]:
    names = [name.strip() for name in text.split(",") if name.strip()]
    if not names:
        raise UsageError(f"{text!r} names no host: expected HOST[,HOST...]")
    return names


def _load_or_create_ca(directory: Path) -> tuple[Issued, bool]:
    """Load the CA in a directory or create one. Also return whether it is new."""
    from dledger.tls.certificates import Issued, make_ca

    certificate, key = directory / CA_FILE, directory / CA_KEY_FILE
    if not certificate.exists() and not key.exists():
        return make_ca(f"dledger {datetime.datetime.now(datetime.UTC):%Y-%m-%d}"), True
    try:
        return Issued(certificate=certificate.read_bytes(), key=key.read_bytes()), False
    except OSError as error:
        raise CommandError(f"{error.filename}: {error.strerror}") from error


def _save_ca(directory: Path, authority: Issued) -> None:
    try:
        make_folder(directory)
    except OSError as error:
        raise CommandError(f"{error.filename}: {error.strerror}") from error
    key = _write(directory / CA_KEY_FILE, authority.key)
    certificate = _write(directory / CA_FILE, authority.certificate, mode=PUBLIC)
    print_notice(f"new CA: {certificate}; keep its key, {key}, away from servers")


def _write(path: Path, content: bytes, mode: int = PRIVATE) -> Path:
    try:
        write_atomic(path, content, mode)
    except OSError as error:
        raise CommandError(f"cannot write {path}: {error.strerror or error}") from error
    return path
