"""`dledger cert create|show`."""

from __future__ import annotations

import datetime
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from cli.cluster.security_files import CA_FILE, DAYS, issue_certificates
from cli.errors import CommandError
from cli.options import JsonOption
from cli.output import print_json, print_line, print_notice, print_table
from cli.path_options import directory_option
from dledger.config import expand_path

if TYPE_CHECKING:
    from dledger.tls.pem import Certificate

app = typer.Typer(help="Create and show certificates for TLS.", no_args_is_help=True)

_SOON = datetime.timedelta(days=30)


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
Directory = Annotated[Path, directory_option("--dir", "Output directory.")]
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
