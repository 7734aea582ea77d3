"""Runs official clients against clusters that ask for TLS and keys.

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
from dledger.tls.certificates import make_authority, make_certificate
from interop.cases import DOOR_CASES, TOLD, Verdict
from interop.programs import GUESTS, PORTS, Guest, ProgramError
from interop.records import record
from interop.run import create_topics, say, whole
from interop.session import Session

ANSWER_S: Final = 90.0
# How long a replica has to find the others.
JOINS_S: Final = 10.0
# How long a message is waited for by who should get one, and by who should not.
WELCOME_S: Final = 40
UNWELCOME_S: Final = 8
FEED_S: Final = 0.5
# Followers hear of a change some milliseconds later, and a pull that waits is answered once more.
KNOWN_S: Final = 2.0
EXPIRED_DAYS: Final = -0.001  # certificates begin five minutes ago
HOSTS: Final = ("127.0.0.1", "127.0.0.2", "localhost")
WELCOME: Final = frozenset({"not-asked", "right-key", "tls"})
# Whether a client minds is its own affair.
CERTIFICATES: Final = frozenset({"authority", "expired", "host"})
_HARNESS_ONLY: Final = ("DLEDGER_CREDENTIALS", "DLEDGER_TLS")


class Authority:
    """Signs what the servers show, good and bad; they read it again at each handshake."""

    def __init__(self, directory: Path) -> None:
        directory.mkdir()
        self._own, self._other = make_authority("interop"), make_authority("another")
        self.ca = directory / "ca.pem"
        self.ca.write_bytes(self._own.certificate)
        self.shown = directory / "server.pem"
        self.show("tls", self.shown)

    def show(self, case: str, file: Path) -> None:
        """Puts the certificate of a case in place of what a file holds."""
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
    """A guest at a cluster, while a message comes to its topic every now and then."""

    def __init__(
        self,
        guest: Guest,
        cluster: LocalCluster,
        scratch: Path,
        topic_prefix: str,
        *,
        authority: Authority | None = None,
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
        self._session = Session([*command, endpoints, topic_prefix, TOLD], home / "log")

    def __enter__(self) -> Caller:
        self._session.__enter__()
        return self

    def __exit__(self, *exc: object) -> None:
        self._session.__exit__(*exc)

    def ask(self, line: str, *, tries: int) -> tuple[bool, str]:
        """Has it done; returns whether it worked, and what the program saw last."""
        why = ""
        for _ in range(tries):
            self._session.tell(line)
            answers = (each for each in self._session.records(ANSWER_S) if "event" in each)
            answer = next(answers, None)
            if answer is None:
                return False, f"no answer within {ANSWER_S:.0f} s"
            if answer["event"] == "done":
                return True, str(answer.get("saw", ""))
            why = " ".join(str(answer["why"]).split())
        return False, why

    def verdict(self, case: str, *, welcome: bool, receives: bool = True) -> Verdict:
        """Has it send and receive."""
        # A JVM that has just started on a busy machine may give up before it has loaded itself.
        tries = 5 if welcome else 3
        sent, why = self.ask("send", tries=tries)
        why = "" if sent else why
        if receives:
            limit_s = WELCOME_S if welcome else UNWELCOME_S
            came, why_not = self.ask(f"receive {limit_s}", tries=1)
            if came != sent:
                why = f"only {'receives' if came else 'sends'}: {why or why_not}"
                sent = not welcome  # never what ought to be
            elif not came:
                why = f"{why}; receiving: {why_not}"
        return Verdict(case=case, verdict="yes" if sent else "no", detail=why)


def environment_of(
    guest: Guest, authority: Authority | None, key: str = "", secret: str = "", **more: str
) -> list[str]:
    """Returns what goes before a guest's command line to say whose it is and how it comes."""
    variables = {"TLS": "true" if authority else "false", **more}
    if authority is not None:
        variables |= {k: v.format(ca=authority.ca) for k, v in guest.trust.items()}
    if key:
        variables |= {"ACCESS_KEY": key, "SECRET_KEY": secret}
    unset = [word for name in _HARNESS_ONLY for word in ("-u", name)]
    return ["env", *unset, *(f"{name}={value}" for name, value in variables.items())]


@contextmanager
def feeding(nameserver: str, topics: list[str], body: bytes = b"fed") -> Iterator[None]:
    """Sends a message to each topic twice a second, as the cluster's own user."""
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
    authority: Authority,
    *,
    replicas: int,
    credentials: Path | None = None,
    **more: object,
) -> Iterator[LocalCluster]:
    """Yields a cluster whose servers take TLS and users as said; this process gets in meanwhile."""
    tls = {"mode": mode, "certificate": str(authority.shown), "ca": str(authority.ca)}
    settings: dict[str, object] = {"tls": tls, **more}
    environment = {f"DLEDGER_NAMESERVER__TLS__{key.upper()}": tls[key] for key in tls}
    environment["DLEDGER_TLS"] = "unverified"  # whatever they show
    if credentials is not None:
        settings["access"] = {"credentials": str(credentials)}
        environment["DLEDGER_NAMESERVER__CREDENTIALS"] = str(credentials)
        environment["DLEDGER_CREDENTIALS"] = str(credentials)
    spec = ClusterSpec(replicas=replicas, settings=settings)
    spec = replace(spec, port_base=free_port_base(spec.port_count))
    with mock.patch.dict(os.environ, environment), LocalCluster(scratch / name, spec) as cluster:
        yield cluster


def try_keys(guests: Mapping[str, Guest], scratch: Path) -> dict[str, list[Verdict]]:
    """Returns what comes of each guest's keys. Who can speaks TLS."""
    found: dict[str, list[Verdict]] = {}
    credentials = scratch / "credentials.toml"
    write_credentials(credentials, make_credentials())
    authority = Authority(scratch / "for-keys")
    with cluster_of(
        scratch, "keys", "permissive", authority, replicas=3, credentials=credentials
    ) as cluster:
        for name, guest in guests.items():
            if guest.tries_keys:
                found[name] = _keys_of(name, guest, cluster, scratch, authority)
    return found


def _keys_of(
    name: str, guest: Guest, cluster: LocalCluster, scratch: Path, authority: Authority
) -> list[Verdict]:
    prefix = name.replace(".", "_")
    topic, group = f"{prefix}-{TOLD}", f"{prefix}-{TOLD}-group"
    allowed, stranger, secret = f"{prefix}-allowed", f"{prefix}-stranger", make_secret()

    async def prepare() -> None:
        async with AsyncAdmin(nameserver=cluster.nameserver) as admin:
            await admin.create_topic(topic)
            for user in (allowed, stranger):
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
        say(guest.program, verdict)
        found.append(verdict)

    asyncio.run(prepare())
    with feeding(cluster.nameserver, [topic]):
        with caller(allowed, make_secret()) as one:
            note(one.verdict("wrong-key", welcome=False))
        with caller() as one:
            note(one.verdict("no-key", welcome=False))
        with caller(stranger, secret) as one:
            note(one.verdict("no-permission", welcome=False))
        with caller(allowed, secret) as one:
            note(one.verdict("right-key", welcome=True))
            asyncio.run(disable())
            time.sleep(KNOWN_S)
            note(one.verdict("revoked", welcome=False))
    return found


def try_doors(guests: Mapping[str, Guest], scratch: Path) -> dict[str, list[Verdict]]:
    """Returns who gets in, and trusts whom, where only TLS is taken."""
    found: dict[str, list[Verdict]] = {name: [] for name in (*guests, "metrics")}
    authority = Authority(scratch / "for-doors")
    port = free_port_base(1)
    # Replicas would not find each other again while the certificate is bad: there is one.
    with cluster_of(
        scratch, "doors", "enforcing", authority, replicas=1, metrics_port=port
    ) as cluster:
        create_topics(cluster, [f"{name.replace('.', '_')}-{TOLD}" for name in guests])
        for case in DOOR_CASES:
            authority.show(case, authority.shown)
            found["metrics"].append(scrape(port, authority, case))
            for name, guest in guests.items():
                if case != "plain" and not guest.speaks_tls:
                    found[name].append(Verdict(case=case, verdict="absent", detail="no TLS"))
                    continue
                given = None if case == "plain" else authority
                prefix = name.replace(".", "_")
                with Caller(guest, cluster, scratch, prefix, authority=given) as one:
                    verdict = one.verdict(case, welcome=case == "tls", receives=False)
                found[name].append(verdict)
                say(guest.program, verdict)
    return found


def scrape(port: int, authority: Authority, case: str) -> Verdict:
    """Returns whether curl gets a broker's metrics."""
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
    """Returns with which certificates a replica is taken by the others of its group."""
    del guests  # it comes in their place
    found = []
    authority = Authority(scratch / "for-replicas")
    shown = authority.shown.with_name("guest.pem")
    with cluster_of(scratch, "replicas", "enforcing", authority, replicas=3) as cluster:
        *_, (_, guest) = cluster.layout.replicas()
        settings = cluster.directory / guest.id / "broker.toml"
        text = settings.read_text().replace(str(authority.shown), str(shown))
        for case in DOOR_CASES:
            cluster.stop_one(guest.id)
            authority.show(case, shown)
            plain = 'raft = "disabled"\n' if case == "plain" else ""
            settings.write_text(text.replace("[tls]\n", f"[tls]\n{plain}"))
            create_topics(cluster, [f"meanwhile-{case}"])  # what it has to hear from the others
            cluster.start_one(guest.id)
            try:
                cluster.wait(whole, JOINS_S)
            except CommandError:
                found.append(Verdict(case=case, verdict="no", detail="hears nothing of the others"))
            else:
                found.append(Verdict(case=case, verdict="yes", detail="has caught up"))
            print(f"{'replica':12} {case:18} {found[-1].verdict:7} {found[-1].detail}", flush=True)
    return {"replica": found}


def try_unasked(guests: Mapping[str, Guest], scratch: Path) -> dict[str, list[Verdict]]:
    """Returns whether clients that know nothing of all this work where nobody asks."""
    found: dict[str, list[Verdict]] = {}
    spec = ClusterSpec(port_base=free_port_base(ClusterSpec().port_count))
    with LocalCluster(scratch / "unasked", spec) as cluster:
        for name, guest in guests.items():
            if guest.tries_keys:
                prefix = name.replace(".", "_")
                create_topics(cluster, [f"{prefix}-{TOLD}"])
                with (
                    feeding(cluster.nameserver, [f"{prefix}-{TOLD}"]),
                    Caller(guest, cluster, scratch, prefix) as one,
                ):
                    found[name] = [one.verdict("not-asked", welcome=True)]
                say(guest.program, found[name][-1])
    return found


def is_right(name: str, verdict: Verdict) -> bool:
    """Whether our side did what it should."""
    is_theirs = name in GUESTS and name != "own"
    if verdict.verdict == "absent" or (is_theirs and verdict.case in CERTIFICATES):
        return True
    return (verdict.verdict == "yes") == (verdict.case in WELCOME)


ATTEMPTS: Final = {
    "unasked": try_unasked,
    "keys": try_keys,
    "doors": try_doors,
    "replica": try_replica,
}


def main() -> int:
    """Runs what was asked for; 1 if somebody was let in who should not be, or the other way."""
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
