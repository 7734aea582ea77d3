"""Run official clients against clusters that require TLS and access keys.

PYTHONPATH=. .venv/bin/python -m interop.guests --client grpc-go --client own --dry-run
"""

from __future__ import annotations

import argparse
import asyncio
import os
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path
from typing import Final
from unittest import mock

from cli.cluster import LocalCluster, free_port_base
from cli.cluster.layout import ClusterSpec
from cli.errors import CommandError
from dledger import AsyncAdmin, Message, Producer
from dledger.access.credentials import make_credentials, make_secret, write_credentials
from dledger.client.admin.users import UserRule
from dledger.errors import DLedgerError
from dledger.tls.certificates import make_ca, make_certificate
from interop.cases import COMMAND_CASE, TLS_CASES, Verdict
from interop.programs import GUESTS, PORTS, Guest, ProgramError
from interop.records import record
from interop.run import create_topics, print_verdict, whole
from interop.session import Session

ANSWER_S: Final = 90.0
# Time allowed for a replica to rejoin its broker group.
JOINS_S: Final = 10.0
# Receive timeouts for authorized and unauthorized clients.
ALLOWED_WAIT_S: Final = 40
DENIED_WAIT_S: Final = 8
FEED_S: Final = 0.5
# Followers apply a user change a few milliseconds later, and a pending pull gets one more response.
KNOWN_S: Final = 2.0
EXPIRED_DAYS: Final = -0.001  # certificates are valid from five minutes ago
HOSTS: Final = ("127.0.0.1", "127.0.0.2", "localhost")
ACCEPTED_CASES: Final = frozenset({"not-asked", "right-key", "tls"})
# Verifying the server certificate is up to the client, so either outcome is accepted.
CERTIFICATES: Final = frozenset({"authority", "expired", "host"})
_HARNESS_ONLY: Final = ("DLEDGER_CREDENTIALS", "DLEDGER_TLS")


class CertificateAuthority:
    """A CA that issues valid and invalid server certificates, reloaded at each handshake."""

    def __init__(self, directory: Path) -> None:
        directory.mkdir()
        self._own, self._other = make_ca("interop"), make_ca("another")
        self.ca = directory / "ca.pem"
        self.ca.write_bytes(self._own.certificate)
        self.shown = directory / "server.pem"
        self.show("tls", self.shown)

    def show(self, case: str, file: Path) -> None:
        """Atomically replace `file` with the certificate for a case."""
        issued = make_certificate(
            self._other if case == "authority" else self._own,
            "server",
            ["elsewhere.example"] if case == "host" else HOSTS,
            days=EXPIRED_DAYS if case == "expired" else 1,
        )
        new = file.with_suffix(".new")
        new.write_bytes(issued.pem)
        new.replace(file)


class Caller:
    """A running client program that executes commands against a cluster."""

    def __init__(
        self,
        guest: Guest,
        cluster: LocalCluster,
        scratch: Path,
        topic_prefix: str,
        *,
        authority: CertificateAuthority | None = None,
        key: str = "",
        secret: str = "",
        **more: str,
    ) -> None:
        program = guest.program
        home = Path(tempfile.mkdtemp(dir=scratch, prefix=f"{program.name}-"))
        is_grpc = program.family == "grpc"
        endpoints = cluster.grpc if is_grpc else cluster.nameserver
        environment = environment_of(guest, authority, key, secret, **more)
        command = [*environment, *program.command(home)]
        self._session = Session([*command, endpoints, topic_prefix, COMMAND_CASE], home / "log")

    def __enter__(self) -> Caller:
        self._session.__enter__()
        return self

    def __exit__(self, *exc: object) -> None:
        self._session.__exit__(*exc)

    def execute(self, line: str, *, tries: int) -> tuple[bool, str]:
        """Run a command with retries. Return whether it succeeded, and its result or last error."""
        why = ""
        for _ in range(tries):
            self._session.write_line(line)
            answers = (each for each in self._session.records(ANSWER_S) if "event" in each)
            answer = next(answers, None)
            if answer is None:
                return False, f"no answer within {ANSWER_S:.0f} s"
            if answer["event"] == "done":
                return True, str(answer.get("saw", ""))
            why = " ".join(str(answer["why"]).split())
        return False, why

    def verdict(self, case: str, *, expect_success: bool, receives: bool = True) -> Verdict:
        """Make the client send and receive, and return the verdict."""
        # On a busy machine, a JVM may time out while it is still starting.
        tries = 5 if expect_success else 3
        sent, why = self.execute("send", tries=tries)
        why = "" if sent else why
        if receives:
            limit_s = ALLOWED_WAIT_S if expect_success else DENIED_WAIT_S
            came, why_not = self.execute(f"receive {limit_s}", tries=1)
            if came != sent:
                why = f"only {'receives' if came else 'sends'}: {why or why_not}"
                sent = not expect_success  # a mismatch always fails the case
            elif not came:
                why = f"{why}; receiving: {why_not}"
        return Verdict(case=case, verdict="yes" if sent else "no", detail=why)


def environment_of(
    guest: Guest,
    authority: CertificateAuthority | None,
    key: str = "",
    secret: str = "",
    **more: str,
) -> list[str]:
    """Return the `env` command prefix that sets a client's credentials and TLS options."""
    variables = {"TLS": "true" if authority else "false", **more}
    if authority is not None:
        variables |= {k: v.format(ca=authority.ca) for k, v in guest.trust.items()}
    if key:
        variables |= {"ACCESS_KEY": key, "SECRET_KEY": secret}
    unset = [word for name in _HARNESS_ONLY for word in ("-u", name)]
    return ["env", *unset, *(f"{name}={value}" for name, value in variables.items())]


@contextmanager
def feeding(nameserver: str, topics: list[str], body: bytes = b"fed") -> Iterator[None]:
    """Send a message to each topic twice a second, as the cluster's internal user."""
    over = threading.Event()

    def feed() -> None:
        with Producer("feeding", nameserver=nameserver) as producer:
            while not over.wait(FEED_S):
                for topic in topics:
                    try:
                        producer.send(Message(topic, body))
                    except DLedgerError as error:
                        print(f"feeding: {error}", file=sys.stderr)

    thread = threading.Thread(target=feed)
    thread.start()
    try:
        yield
    finally:
        over.set()
        thread.join()


@contextmanager
def cluster_of(
    scratch: Path,
    name: str,
    mode: str,
    authority: CertificateAuthority,
    *,
    replicas: int,
    credentials: Path | None = None,
    **more: object,
) -> Iterator[LocalCluster]:
    """Yield a cluster with the given TLS mode and credentials, and give this process access."""
    tls = {"mode": mode, "certificate": str(authority.shown), "ca": str(authority.ca)}
    settings: dict[str, object] = {"tls": tls, **more}
    environment = {f"DLEDGER_NAMESERVER__TLS__{key.upper()}": tls[key] for key in tls}
    environment["DLEDGER_TLS"] = "unverified"  # accept invalid server certificates too
    if credentials is not None:
        settings["access"] = {"credentials": str(credentials)}
        environment["DLEDGER_NAMESERVER__CREDENTIALS"] = str(credentials)
        environment["DLEDGER_CREDENTIALS"] = str(credentials)
    spec = ClusterSpec(replicas=replicas, settings=settings)
    spec = replace(spec, port_base=free_port_base(spec.port_count))
    with mock.patch.dict(os.environ, environment), LocalCluster(scratch / name, spec) as cluster:
        yield cluster


def try_keys(guests: Mapping[str, Guest], scratch: Path) -> dict[str, list[Verdict]]:
    """Run the access key cases for each client, over TLS if the client supports it."""
    found: dict[str, list[Verdict]] = {}
    credentials = scratch / "credentials.toml"
    write_credentials(credentials, make_credentials())
    authority = CertificateAuthority(scratch / "for-keys")
    with cluster_of(
        scratch, "keys", "permissive", authority, replicas=3, credentials=credentials
    ) as cluster:
        for name, guest in guests.items():
            if guest.tries_keys:
                found[name] = _keys_of(name, guest, cluster, scratch, authority)
    return found


def _keys_of(
    name: str, guest: Guest, cluster: LocalCluster, scratch: Path, authority: CertificateAuthority
) -> list[Verdict]:
    prefix = name.replace(".", "_")
    topic, group = f"{prefix}-{COMMAND_CASE}", f"{prefix}-{COMMAND_CASE}-group"
    allowed, unauthorized, secret = f"{prefix}-allowed", f"{prefix}-stranger", make_secret()

    async def prepare() -> None:
        async with AsyncAdmin(nameserver=cluster.nameserver) as admin:
            await admin.create_topic(topic)
            for user in (allowed, unauthorized):
                await admin.users().create(user, secret)
            rules = [
                UserRule(resource=f"Topic:{topic}", actions=("Pub", "Sub")),
                UserRule(resource=f"Group:{group}", actions=("Sub",)),
            ]
            await admin.users().grant(allowed, rules)

    async def disable() -> None:
        async with AsyncAdmin(nameserver=cluster.nameserver) as admin:
            await admin.users().update(allowed, is_enabled=False)

    def caller(key: str = "", secret: str = "") -> Caller:
        given = authority if guest.speaks_tls else None
        return Caller(guest, cluster, scratch, prefix, authority=given, key=key, secret=secret)

    found: list[Verdict] = []

    def note(verdict: Verdict) -> None:
        print_verdict(guest.program, verdict)
        found.append(verdict)

    asyncio.run(prepare())
    with feeding(cluster.nameserver, [topic]):
        with caller(allowed, make_secret()) as one:
            note(one.verdict("wrong-key", expect_success=False))
        with caller() as one:
            note(one.verdict("no-key", expect_success=False))
        with caller(unauthorized, secret) as one:
            note(one.verdict("no-permission", expect_success=False))
        with caller(allowed, secret) as one:
            note(one.verdict("right-key", expect_success=True))
            asyncio.run(disable())
            time.sleep(KNOWN_S)
            note(one.verdict("revoked", expect_success=False))
    return found


def try_certificates(guests: Mapping[str, Guest], scratch: Path) -> dict[str, list[Verdict]]:
    """Run the certificate cases for each client against a TLS-only cluster."""
    found: dict[str, list[Verdict]] = {name: [] for name in (*guests, "metrics")}
    authority = CertificateAuthority(scratch / "for-doors")
    port = free_port_base(1)
    # Use one replica, because replicas could not reconnect while the certificate is invalid.
    with cluster_of(
        scratch, "doors", "enforcing", authority, replicas=1, metrics_port=port
    ) as cluster:
        create_topics(cluster, [f"{name.replace('.', '_')}-{COMMAND_CASE}" for name in guests])
        for case in TLS_CASES:
            authority.show(case, authority.shown)
            found["metrics"].append(scrape(port, authority, case))
            for name, guest in guests.items():
                if case != "plain" and not guest.speaks_tls:
                    found[name].append(Verdict(case=case, verdict="absent", detail="no TLS"))
                    continue
                given = None if case == "plain" else authority
                prefix = name.replace(".", "_")
                with Caller(guest, cluster, scratch, prefix, authority=given) as one:
                    verdict = one.verdict(case, expect_success=case == "tls", receives=False)
                found[name].append(verdict)
                print_verdict(guest.program, verdict)
    return found


def scrape(port: int, authority: CertificateAuthority, case: str) -> Verdict:
    """Check whether curl can fetch a broker's metrics."""
    scheme = "http" if case == "plain" else "https"
    command = [
        "curl",
        "-sS",
        "--cacert",
        str(authority.ca),
        f"{scheme}://{HOSTS[0]}:{port}/metrics",
    ]
    done = subprocess.run(command, capture_output=True, text=True, check=False, timeout=ANSWER_S)
    works = done.returncode == 0 and "dledger_" in done.stdout
    detail = " ".join(done.stderr.split())
    print(f"{'metrics':12} {case:18} {'yes' if works else 'no':7} {detail}", flush=True)
    return Verdict(case=case, verdict="yes" if works else "no", detail=detail)


def try_replica(guests: Mapping[str, Guest], scratch: Path) -> dict[str, list[Verdict]]:
    """Check with which certificates a replica can rejoin its broker group."""
    del guests  # the replica is the client here
    found = []
    authority = CertificateAuthority(scratch / "for-replicas")
    shown = authority.shown.with_name("guest.pem")
    with cluster_of(scratch, "replicas", "enforcing", authority, replicas=3) as cluster:
        *_, (_, guest) = cluster.layout.replicas()
        settings = cluster.directory / guest.id / "broker.toml"
        text = settings.read_text().replace(str(authority.shown), str(shown))
        for case in TLS_CASES:
            cluster.stop_one(guest.id)
            authority.show(case, shown)
            plain = 'raft = "disabled"\n' if case == "plain" else ""
            settings.write_text(text.replace("[tls]\n", f"[tls]\n{plain}"))
            create_topics(cluster, [f"meanwhile-{case}"])  # a change to catch up on
            cluster.start_one(guest.id)
            try:
                cluster.wait(whole, JOINS_S)
            except CommandError:
                found.append(Verdict(case=case, verdict="no", detail="hears nothing of the others"))
            else:
                found.append(Verdict(case=case, verdict="yes", detail="has caught up"))
            print(f"{'replica':12} {case:18} {found[-1].verdict:7} {found[-1].detail}", flush=True)
    return {"replica": found}


def try_without_auth(guests: Mapping[str, Guest], scratch: Path) -> dict[str, list[Verdict]]:
    """Check that clients without TLS or keys work on a cluster that requires neither."""
    found: dict[str, list[Verdict]] = {}
    spec = ClusterSpec(port_base=free_port_base(ClusterSpec().port_count))
    with LocalCluster(scratch / "unasked", spec) as cluster:
        for name, guest in guests.items():
            if guest.tries_keys:
                prefix = name.replace(".", "_")
                create_topics(cluster, [f"{prefix}-{COMMAND_CASE}"])
                with (
                    feeding(cluster.nameserver, [f"{prefix}-{COMMAND_CASE}"]),
                    Caller(guest, cluster, scratch, prefix) as one,
                ):
                    found[name] = [one.verdict("not-asked", expect_success=True)]
                print_verdict(guest.program, found[name][-1])
    return found


def is_right(name: str, verdict: Verdict) -> bool:
    """Return whether dledger accepted or rejected the client as expected."""
    is_theirs = name in GUESTS and name != "own"
    if verdict.verdict == "absent" or (is_theirs and verdict.case in CERTIFICATES):
        return True
    return (verdict.verdict == "yes") == (verdict.case in ACCEPTED_CASES)


ATTEMPTS: Final = {
    "unasked": try_without_auth,
    "keys": try_keys,
    "doors": try_certificates,
    "replica": try_replica,
}


def main() -> int:
    """Run the selected cases. Return 1 if a client was wrongly accepted or rejected."""
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--client", action="append", choices=sorted(GUESTS), help="default: all")
    parser.add_argument("--only", action="append", choices=ATTEMPTS, help="default: all")
    parser.add_argument("--dry-run", action="store_true", help="record nothing")
    options = parser.parse_args()
    guests = {name: GUESTS[name] for name in options.client or GUESTS}
    try:
        for program in {guest.program.name: guest.program for guest in guests.values()}.values():
            program.prepare()
    except ProgramError as problem:
        print(problem, file=sys.stderr)
        return 2
    scratch = Path(tempfile.mkdtemp(prefix="dledger-guests-"))
    print(f"logs: {scratch}")
    is_good = True
    for what in options.only or ATTEMPTS:
        for name, verdicts in ATTEMPTS[what](guests, scratch).items():
            wrong = [each for each in verdicts if not is_right(name, each)]
            for verdict in wrong:
                print(f"WRONG: {name} {verdict.case}: {verdict.verdict} {verdict.detail}")
            is_good = is_good and not wrong
            if not options.dry_run:
                port, client = PORTS[name]
                record(f"guest-{name}", client, "guest", verdicts, port=port)
    return 0 if is_good else 1


if __name__ == "__main__":
    sys.exit(main())
