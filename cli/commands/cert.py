"""`dledger cert create|show`."""

from __future__ import annotations

import datetime
from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from cli.errors import CommandError, UsageError
from cli.options import JsonOption
from cli.output import print_json, print_line, print_notice, print_table
from dledger.config import expand_path
from dledger.runtime.private_files import PRIVATE, PUBLIC, make_folder, write_atomic

if TYPE_CHECKING:
    from dledger.tls.certificates import Issued
    from dledger.tls.pem import Certificate

app = typer.Typer(help="Create and show certificates for TLS.", no_args_is_help=True)

CA_FILE, CA_KEY_FILE = "ca.pem", "ca.key"
DAYS = 825
_SOON = datetime.timedelta(days=30)


@app.callback()
def _cert() -> None:
    """Create and show certificates for TLS."""


Hosts = Annotated[
    list[str] | None,
    typer.Argument(
        metavar="HOST[,HOST...]",
        help="All names and addresses of one server, separated by commas.",
    ),
]
Clients = Annotated[
    list[str] | None,
    typer.Option(
        "--client", metavar="NAME", help=("Also create a certificate for this client. Repeatable.")
    ),
]
Directory = Annotated[
    Path,
    typer.Option("--dir", metavar="DIR", parser=expand_path, help="Output directory."),
]
Days = Annotated[
    int,
    typer.Option("--days", min=1, max=3650, help="Validity of the certificates in days."),
]


@app.command("create")
def create(
    hosts: Hosts = None,
    clients: Clients = None,
    directory: Directory = Path("certificates"),
    days: Days = DAYS,
    json_output: JsonOption = False,
) -> None:
    """Create server and client certificates, and the CA that signs them.

    An existing CA in DIR is reused, so the same command also renews certificates. Running servers
    reload the new files automatically. Keep ca.key off the servers.
    """
    written = issue_certificates(directory, hosts or (), clients or (), days)
    if json_output:
        print_json({"ca": str(directory / CA_FILE), "certificates": [str(p) for p in written]})
        return
    for path in written:
        print_line(str(path))
    print_notice(
        "in broker.toml, set [tls] certificate to a server's file above, and ca = "
        f"{str(directory / CA_FILE)!r}"
    )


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


@app.command("show")
def show(
    files: Annotated[
        list[Path], typer.Argument(metavar="FILE", parser=expand_path, help="PEM files.")
    ],
    json_output: JsonOption = False,
) -> None:
    """Show the hosts and expiry dates of certificates.

    Exit code 1 if a certificate has expired.
    """
    from dledger.tls.pem import read_certificates

    now = datetime.datetime.now(datetime.UTC)
    found = [(path, each) for path in files for each in read_certificates(path)]
    if json_output:
        print_json([_fields(path, each) for path, each in found])
    else:
        rows = [
            [
                str(path),
                each.name,
                ("CA" if each.kind == "authority" else each.kind)
                + (" + key" if each.has_key else ""),
                " ".join(each.hosts),
                "itself" if each.issuer == each.name else each.issuer,
                _until(each, now),
            ]
            for path, each in found
        ]
        print_table(["file", "name", "kind", "hosts", "signed by", "until"], rows)
    expired = [str(path) for path, each in found if each.ends <= now]
    if expired:
        raise CommandError(f"expired: {', '.join(dict.fromkeys(expired))}")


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


def _until(certificate: Certificate, now: datetime.datetime) -> str:
    day = f"{certificate.ends:%Y-%m-%d}"
    if certificate.ends <= now:
        return f"{day}: EXPIRED"
    left = certificate.ends - now
    return f"{day}: {left.days} days left" if left < _SOON else day


def _fields(path: Path, certificate: Certificate) -> dict[str, object]:
    return {
        "file": str(path),
        "name": certificate.name,
        "kind": certificate.kind,
        "hosts": list(certificate.hosts),
        "signedBy": certificate.issuer,
        "from": certificate.begins.isoformat(),
        "until": certificate.ends.isoformat(),
        "sha256": certificate.fingerprint,
        "hasKey": certificate.has_key,
    }
