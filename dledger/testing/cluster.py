"""A cluster inside the test process, with the real servers, real sockets and temporary data.

    with LocalCluster(replicas=3) as cluster:
        with Producer("orders", nameserver=cluster.nameserver) as producer:
            producer.send(Message("orders", b"first"))
            cluster.kill_leader()
            producer.send(Message("orders", b"second"))

The replicas and the nameserver run in threads. They start in a fraction of a second and cannot
outlive the process. They share the interpreter and the clock with the test, so a busy test can
stall them briefly. Do not use this cluster for benchmarks or for verifying the servers; `dledger
jepsen` does the latter.
"""

from __future__ import annotations

import atexit
import contextlib
import datetime
import logging
import string
import threading
import time
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from pathlib import Path
from types import TracebackType
from typing import Any, Self

from dledger.access.credentials import read_credentials
from dledger.arguments import checked_methods
from dledger.client.admin.client import AsyncAdmin
from dledger.client.admin.sites import SwitchResult
from dledger.clock import SystemClock
from dledger.codes import DEAD_LETTER_PREFIX, RETRY_PREFIX
from dledger.config import build_config
from dledger.errors import DLedgerError, InvalidParameterError, LocalProtocolError, PartlyDoneError
from dledger.net.descriptors import raise_limit
from dledger.raft.member_configuration import MEMBERS_MAX
from dledger.runtime import forks
from dledger.runtime.lifecycle import Lifetime
from dledger.runtime.platforms import RUNS_SERVERS, no_servers_text
from dledger.testing.partitions import Links, transport_with
from dledger.testing.resources import (
    HOST,
    Ports,
    TemporaryDataDirectory,
    release_server_descriptors,
)
from dledger.testing.server_loader import BrokerConfig, NameserverConfig
from dledger.testing.server_threads import NameserverHost, ReplicaHost, ReplicaState
from dledger.tls.config import TlsSection

GROUPS_MAX = 26
READY_TIMEOUT_S = 15.0
TEMPLATE_TOPIC = "TBW102"
_POLL_S = 0.01
_SWITCH_TIMEOUT_S = 60.0
_OPEN_FILES = 1024  # the default on Linux; that on macOS is 256
# Without a handler, Python would print the servers' warnings, and fault tests produce many. The
# application's own handlers still receive them.
for _server in ("dledger.testing", "dledger.raft"):
    logging.getLogger(_server).addHandler(logging.NullHandler())

# Shorter timeouts than the defaults, because all replicas are local, but long enough for a busy
# test process.
_SETTINGS: dict[str, Any] = {
    "raft": {
        "heartbeat_ms": 40,
        "election_timeout_min_ms": 200,
        "election_timeout_max_ms": 400,
        "check_quorum_ms": 600,
    },
    "store": {"segment_bytes": 16 * 1024 * 1024, "map_bytes": 64 * 1024 * 1024},
    "timing": {"register_interval_s": 2.0, "register_timeout_s": 1.0},
}


class Partition:
    """An active network partition. It ends with `heal` or at the end of a `with` block."""

    def __init__(self, links: Links) -> None:
        self._links = links

    def heal(self) -> None:
        """Restore all links between replicas."""
        self._links.heal()

    def __enter__(self) -> Self:
        """Return the partition, which is already in effect."""
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        """Heal the partition."""
        self.heal()


class SkippingClock(SystemClock):
    """The replicas' shared clock, whose wall time is ahead by the time skipped so far."""

    def __init__(self) -> None:
        self.skipped_ms = 0

    def wall_ms(self) -> int:
        """Return milliseconds since the epoch, including the skipped time."""
        return super().wall_ms() + self.skipped_ms


@checked_methods
class LocalCluster(Lifetime):
    """A nameserver and broker groups in this process, with fault injection.

    Use it as a context manager, or call `start` and `close`. It is not thread-safe. For tests that
    run in an event loop, use `AsyncLocalCluster`.
    """

    def __init__(
        self,
        replicas: int = 3,
        groups: int | Sequence[int] = 1,
        *,
        directory: str | Path | None = None,
        settings: Mapping[str, Any] | None = None,
        sites: str | Sequence[str] = (),
    ) -> None:
        """Validate the arguments without starting any server.

        Args:
            replicas: Number of replicas per broker group: 1, 3 or 5.
            groups: Number of broker groups, or a sequence with each broker group's replica count.
            directory: Parent of the temporary data directory. Defaults to the system's temporary
                directory.
            settings: Nested `broker.toml` settings, which override the test defaults.
            sites: Names of sites, each with its own `replicas` of every broker group. Those of the
                first site vote, and the others are standbys. The sites share the nameserver.

        Raises:
            InvalidParameterError: The number of replicas or broker groups is invalid.
            LocalProtocolError: This is Windows, where the servers do not run.
        """
        if not RUNS_SERVERS:
            raise LocalProtocolError(no_servers_text("LocalCluster"))
        sizes = [replicas] * groups if isinstance(groups, int) else list(groups)
        if not 1 <= len(sizes) <= GROUPS_MAX:
            raise InvalidParameterError(
                f"invalid number of broker groups {len(sizes)}: expected 1 to {GROUPS_MAX}"
            )
        self._sites = [sites] if isinstance(sites, str) else list(sites)
        self._voting_site = next(iter(self._sites), "")
        if len(set(self._sites)) < len(self._sites):
            raise InvalidParameterError(f"invalid sites {self._sites}: expected different names")
        for size in sizes:
            self._check_size(size)
        self._sizes = sizes
        self._parent = directory
        self._settings = _merged(_SETTINGS, settings or {})
        self._ports = Ports()
        self._links = Links()
        self._transport_class = transport_with(self._links, self._serving_term)
        self._clock = SkippingClock()
        self._home: TemporaryDataDirectory | None = None
        self._nameserver: NameserverHost | None = None
        self._nameserver_address = ""
        self._admin: AsyncAdmin | None = None
        self._groups: dict[str, list[str]] = {}
        self._hosts: dict[str, ReplicaHost] = {}
        self.interrupted = threading.Event()  # while set, waiting calls raise InterruptedError
        self._closed_reason = "the cluster does not run"
        self._left_behind: object = None

    def __repr__(self) -> str:
        hosts = ", ".join(f"{name} {host.state.value}" for name, host in self._hosts.items())
        return f"<LocalCluster {hosts or 'closed'}>"

    # --- lifecycle ----------------------------------------------------------------------------

    def start(self) -> None:
        """Start all servers and wait until they serve. On failure, clean up everything.

        Raises:
            TimeoutError: The cluster did not become ready in time.
            DLedgerError: A server could not start.
        """
        if self._home is not None:
            raise LocalProtocolError("the cluster is already running")
        raise_limit(_OPEN_FILES)
        self._home = TemporaryDataDirectory(self._parent)
        atexit.register(self.close)
        forks.register_fork_handler(self)
        try:
            port = self._ports.take()
            self._nameserver_address = f"{HOST}:{port}"
            config = NameserverConfig(host=HOST, port=port, **self._nameserver_settings())
            self._nameserver = NameserverHost(config)
            self._nameserver.start()
            self._admin = self._make_admin()
            self._nameserver.run(self._admin.start())
            for size in self._sizes:
                self._make_group(size)
            for host in self._hosts.values():
                host.start()
            self.wait_until_serving()
        except BaseException as error:
            try:
                self.close()
            except Exception as other:
                error.add_note(f"cleanup also failed: {other!r}")
            raise

    def close(self) -> None:
        """Stop all servers and delete their data. Calling this again has no effect."""
        if self._home is None:
            return
        atexit.unregister(self.close)
        with contextlib.ExitStack() as ends:  # runs in reverse order, even if a step fails
            ends.callback(self._forget)
            ends.callback(self._home.remove)
            ends.callback(self._ports.release)
            ends.callback(self._links.heal)
            if self._nameserver is not None:
                ends.callback(self._nameserver.stop)
                if self._admin is not None:
                    ends.callback(self._nameserver.run, self._admin.close())
            for host in self._hosts.values():
                ends.callback(host.crash)  # no graceful stop needed: the data is deleted

    def forked(self) -> None:
        """Drop a forked child's references to the cluster. The parent keeps the servers."""
        if self._home is not None:
            atexit.unregister(self.close)
            release_server_descriptors(self._ports.taken, self._home.path)
            self._closed_reason = "the cluster runs in the process that this one was forked from"
            # Keep references, so that the child does not finalize these objects.
            self._left_behind = (self._home, self._hosts, self._nameserver, self._admin)
            self._hosts = {}
            self._groups = {}
            self._home = self._nameserver = self._admin = None

    def _forget(self) -> None:
        self._groups.clear()
        self._hosts.clear()
        self._voting_site = next(iter(self._sites), "")
        self._home = self._nameserver = self._admin = None

    # --- inspection ---------------------------------------------------------------------------

    @property
    def nameserver(self) -> str:
        """The nameserver's `host:port`, to pass to clients."""
        return self._nameserver_address

    @property
    def grpc(self) -> str:
        """The replicas' gRPC endpoints for RocketMQ's 5.x clients, as `host:port;host:port`.

        Clients that accept only one endpoint (Node, C#) can use any of them.
        """
        ports = [host.config.grpc_port for host in self._hosts.values()]
        return ";".join(f"{HOST}:{port}" for port in ports)

    @property
    def groups(self) -> list[str]:
        """Names of the broker groups."""
        return list(self._groups)

    def replicas(self, group: str | None = None, *, site: str | None = None) -> list[str]:
        """Return the replica ids of a broker group and a site, by default of all."""
        if site is not None and site not in self._sites:
            raise InvalidParameterError(
                f"the cluster has no site {site}: expected one of {self._sites}"
            )
        names = self._hosts if group is None else self._group(group)
        return [name for name in names if site in (None, self._hosts[name].config.replica.site)]

    def address(self, replica_id: str) -> str:
        """Return a replica's `host:port` for clients."""
        return self._host(replica_id).config.replica.address

    def state(self, replica_id: str) -> str:
        """Return a replica's state: `running`, `paused` or `down`."""
        return self._host(replica_id).state.value

    def leader(self, group: str | None = None, *, timeout_s: float = READY_TIMEOUT_S) -> str:
        """Wait for a leader of a broker group (by default the first) and return its replica id.

        Raises:
            TimeoutError: No leader was elected in time.
        """
        members = self._group(group)
        return self._wait(
            lambda: self._leader_of(members), timeout_s, lambda: f"no leader among {members}"
        )

    def wait_until_serving(self, timeout_s: float = READY_TIMEOUT_S) -> None:
        """Wait until the nameserver knows the leader of every broker group that has a quorum.

        Raises:
            TimeoutError: The cluster did not become ready in time. The message gives the reason.
        """
        self._wait(
            lambda: not self._unavailable_reason() or None, timeout_s, self._unavailable_reason
        )

    # --- faults -------------------------------------------------------------------------------

    def kill(self, replica_id: str) -> None:
        """Crash a replica, as `kill -9` would: its connections break, with no clean shutdown."""
        self._host(replica_id).crash()

    def kill_leader(self, group: str | None = None) -> str:
        """Crash the leader of a broker group (by default the first) and return its replica id.

        This does not wait for a new leader; use `leader` or `wait_until_serving` for that.
        """
        leader = self.leader(group)
        self.kill(leader)
        return leader

    def stop(self, replica_id: str) -> None:
        """Stop a replica gracefully, as SIGTERM would. A leader transfers leadership first."""
        self._host(replica_id).stop()

    def restart(self, *replica_ids: str) -> list[str]:
        """Restart replicas with their data and ports. Running replicas stop gracefully first.

        Args:
            replica_ids: The replicas to restart. Defaults to all that are down.

        Returns:
            The ids of the started replicas. They may still be catching up; see
            `wait_until_serving`.
        """
        chosen = list(replica_ids) or [
            name for name, host in self._hosts.items() if host.state is ReplicaState.DOWN
        ]
        hosts = [self._host(name) for name in chosen]
        for host in hosts:
            if host.state is not ReplicaState.DOWN:
                host.stop()
            host.start()
        return chosen

    def pause(self, replica_id: str) -> None:
        """Freeze a replica, as SIGSTOP would: it stays connected but does not respond."""
        self._host(replica_id).pause()

    def resume(self, *replica_ids: str) -> None:
        """Resume the given paused replicas, by default all."""
        for name in replica_ids or tuple(self._hosts):
            self._host(name).resume()

    def partition(self, *islands: Sequence[str]) -> Partition:
        """Partition the replicas, replacing any earlier partition.

        Raft messages between islands are dropped without resetting connections. Clients and the
        nameserver still reach every replica, so a leader that lost its majority soon responds with
        "not leader".

        Args:
            islands: Sets of replica ids that stay connected to each other. Unlisted replicas form
                one more island, so `partition([cluster.leader()])` isolates the leader.

        Returns:
            A context manager that heals the partition on exit.

        Raises:
            InvalidParameterError: A replica is unknown or is in two islands. Nothing was changed.
        """
        self._links.cut(islands, self._hosts)
        return Partition(self._links)

    def heal(self) -> None:
        """Heal the network partition."""
        self._links.heal()

    def mend(self) -> None:
        """Undo all faults (partitions, pauses and stops) and wait until the cluster serves."""
        self.heal()
        self.resume()
        self.restart()
        self.wait_until_serving()

    # --- sites --------------------------------------------------------------------------------

    def kill_site(self, site: str) -> list[str]:
        """Crash all replicas of a site and return their ids. `restart` brings them back."""
        names = self.replicas(site=site)
        for name in names:
            self.kill(name)
        return names

    def switch_site(self, site: str, *, force: bool = False) -> list[SwitchResult]:
        """Move the votes of all broker groups to a site, as `dledger site switch` does.

        Args:
            site: The site whose replicas are to vote.
            force: If they have no leader, continue without the former voters. That loses the
                messages that have not reached the site; see `exported_files`.

        Raises:
            DLedgerError: The switch was refused, or the site has no leader without force.
        """
        nameserver, admin = self._running()
        switches = [
            partial(
                admin.sites().switch,
                group,
                {name: self.address(name) for name in names},
                self.replicas(group, site=site),
                force=force,
                timeout_s=_SWITCH_TIMEOUT_S,
            )
            for group, names in self._groups.items()
        ]
        results = [nameserver.run(switch()) for switch in switches]
        self._voting_site = site
        self.wait_until_serving()
        return results

    def wait_until_replicated(self, timeout_s: float = READY_TIMEOUT_S) -> None:
        """Wait until all running replicas, standbys too, have what their leaders have now.

        A replica that a forced switch has superseded first exports the lost messages and rejoins.

        Raises:
            TimeoutError: A replica has not caught up in time.
        """
        for group, names in self._groups.items():
            leader = self.leader(group, timeout_s=timeout_s)
            wanted = self._hosts[leader].committed or (0, 0)
            for name in (each for each in names if each != leader):
                self._wait(
                    partial(_has_reached, self._hosts[name], wanted),
                    timeout_s,
                    partial("{} has not caught up".format, name),
                )

    def exported_files(self, topic: str) -> list[Path]:
        """Return the files in which replicas have exported a topic's lost messages.

        Each has one JSON object per line, as `dledger produce --format json` reads them.
        """
        directories = (host.config.data_directory for host in self._hosts.values())
        return [
            path for each in directories for path in sorted(each.glob(f"exported-*/{topic}.jsonl"))
        ]

    # --- time ---------------------------------------------------------------------------------

    def time(self) -> float:
        """Return the brokers' time in seconds since the epoch, including the skipped time."""
        return self._clock.wall_ms() / 1000

    def advance(
        self, *, days: float = 0, hours: float = 0, minutes: float = 0, seconds: float = 0
    ) -> None:
        """Skip time in all brokers.

        On return, the delayed messages and retries that became due are in their queues, expired
        leases have ended, and retention has run. Raft, queue locks and clients keep real time, so
        compute `deliver_at` from `time`.

        Raises:
            InvalidParameterError: The duration is negative.
            TimeoutError: A broker group has no leader.
        """
        skipped = datetime.timedelta(days=days, hours=hours, minutes=minutes, seconds=seconds)
        skipped_ms = round(skipped.total_seconds() * 1000)
        if skipped_ms < 0:
            raise InvalidParameterError(
                f"cannot advance by {skipped_ms} ms: time only goes forward"
            )
        self._running()
        targets = {
            group: self._at_leader(group, ReplicaHost.mark_time) + skipped_ms
            for group in self._groups
        }
        for group, group_ms in targets.items():
            self._at_leader(group, partial(ReplicaHost.move_clock, group_ms=group_ms))
        self._clock.skipped_ms += skipped_ms
        for group, group_ms in targets.items():
            self._at_leader(group, partial(ReplicaHost.skip_to, group_ms=group_ms))

    def _at_leader[T](self, group: str, action: Callable[[ReplicaHost], T]) -> T:
        """Run an action at a broker group's leader, repeating it if it fails there."""
        failure = ""

        def attempt() -> tuple[T] | None:
            nonlocal failure
            try:
                return (action(self._hosts[self.leader(group)]),)
            except DLedgerError as error:
                failure = f"{group}: {error}"
                return None

        return self._wait(attempt, READY_TIMEOUT_S, lambda: failure)[0]

    # --- topics and broker groups -------------------------------------------------------------

    def create_topic(
        self,
        name: str,
        *,
        queue_count: int | None = None,
        groups: Sequence[str] | None = None,
        lite: bool = False,
    ) -> None:
        """Create a topic in the given broker groups, by default all, and wait for its route.

        With `lite`, it is a parent of lite topics, in one broker group.
        """
        nameserver, admin = self._running()
        nameserver.run(
            admin.create_topic(name, queue_count=queue_count, broker_names=groups, lite=lite)
        )

    def delete_topic(self, name: str) -> None:
        """Delete a topic and its messages from the broker groups that run."""
        nameserver, admin = self._running()
        with contextlib.suppress(PartlyDoneError):
            nameserver.run(admin.delete_topic(name))

    def forget_retries(self, topic: str) -> None:
        """Delete the retry and dead-letter topics of the consumer groups that read a topic.

        Consumer groups with online members are skipped.
        """
        nameserver, admin = self._running()

        async def forget() -> None:
            topics = await admin.topics()
            for group in await admin.topic_consumers(topic):
                if await admin.consumer_connections(group) is None:
                    for name in (RETRY_PREFIX + group, DEAD_LETTER_PREFIX + group):
                        if name in topics:
                            with contextlib.suppress(PartlyDoneError):
                                await admin.delete_topic(name)

        nameserver.run(forget())

    def add_group(self, replicas: int = 3) -> str:
        """Add a broker group to the running cluster, wait until it serves and return its name.

        Existing topics are not extended to the new broker group; call `create_topic` with its name
        for that. For a cluster of processes, use `dledger broker-group add`.
        """
        self._check_size(replicas)
        self._running()
        if len(self._groups) >= GROUPS_MAX:
            raise InvalidParameterError(
                f"cannot add a broker group: a cluster has at most {GROUPS_MAX} broker groups"
            )
        name = self._make_group(replicas)
        for replica_id in self._groups[name]:
            self._hosts[replica_id].start()
        self.wait_until_serving()
        return name

    # --- internals ----------------------------------------------------------------------------

    def _nameserver_settings(self) -> dict[str, Any]:
        """Return the brokers' TLS settings if they have a CA, and so verify the nameserver."""
        tls = self._tls_section()
        return {} if tls.ca is None else {"tls": tls}

    def _tls_section(self) -> TlsSection:
        return build_config(TlsSection, self._settings.get("tls", {}))

    def _make_admin(self) -> AsyncAdmin:
        """Return an admin client that uses the brokers' own TLS settings and user, if any."""
        path = self._settings.get("access", {}).get("credentials")
        user = None if path is None else read_credentials(path)
        return AsyncAdmin(
            nameserver=self._nameserver_address,
            tls=self._tls_section().for_dialing(),
            access_key=None if user is None else user.access_key,
            secret_key=None if user is None else user.secret_key,
        )

    def _check_size(self, replicas: int) -> None:
        if replicas not in (1, 3, 5):
            raise InvalidParameterError(f"a broker group has 1, 3 or 5 replicas, not {replicas}")
        if replicas * len(self._sites) > MEMBERS_MAX:
            raise InvalidParameterError(
                f"a broker group has at most {MEMBERS_MAX} replicas in all sites together, not "
                f"{replicas * len(self._sites)}"
            )

    def _make_group(self, size: int) -> str:
        assert self._home is not None
        name = f"broker-{string.ascii_lowercase[len(self._groups)]}"
        entries: list[dict[str, Any]] = [
            {
                "id": f"{name}-{number}",
                "address": f"{HOST}:{self._ports.take()}",
                "raft_address": f"{HOST}:{self._ports.take()}",
                "site": site,
                "standby": site != self._voting_site,
            }
            for number, site in enumerate(site for site in self._sites or [""] for _ in range(size))
        ]
        for entry in entries:
            values = {
                **self._settings,
                "broker_name": name,
                "replica_id": entry["id"],
                "replicas": entries,
                "nameservers": [self._nameserver_address],
                "data_directory": str(self._home.path / entry["id"]),
                "grpc_port": self._ports.take(),
            }
            config = build_config(BrokerConfig, values)
            self._hosts[entry["id"]] = ReplicaHost(config, self._transport_class, self._clock)
        self._groups[name] = [entry["id"] for entry in entries]
        return name

    def _serving_term(self, replica_id: str) -> int | None:
        host = self._hosts.get(replica_id)
        return None if host is None else host.serving_term

    def _running(self) -> tuple[NameserverHost, AsyncAdmin]:
        if self._nameserver is None or self._admin is None:
            raise LocalProtocolError(self._closed_reason)
        return self._nameserver, self._admin

    def _group(self, name: str | None) -> list[str]:
        self._running()
        if name is None:
            return next(iter(self._groups.values()))
        if name not in self._groups:
            raise InvalidParameterError(
                f"the cluster has no broker group {name}: expected one of {self.groups}"
            )
        return self._groups[name]

    def _host(self, replica_id: str) -> ReplicaHost:
        host = self._hosts.get(replica_id)
        if host is None:
            self._running()
            known = list(self._hosts)
            raise InvalidParameterError(
                f"the cluster has no replica {replica_id}: expected one of {known}"
            )
        return host

    def _leader_of(self, members: Sequence[str]) -> str | None:
        # A partitioned leader may not have stepped down yet, so choose the highest term.
        terms = [(self._hosts[name].serving_term, name) for name in self._newest(members)]
        serving = [(term, name) for term, name in terms if term is not None]
        return max(serving)[1] if serving else None

    def _newest(self, members: Sequence[str]) -> list[str]:
        """Return the replicas that know of the latest forced switch, or all if there was none."""
        known = {name: (self._hosts[name].progress or (0, 0))[0] for name in members}
        return [name for name in members if known[name] == max(known.values())]

    def _voters(self, members: Sequence[str]) -> Sequence[str]:
        found = filter(None, (self._hosts[name].configuration for name in self._newest(members)))
        newest = max(found, key=lambda each: (each.term, each.index), default=None)
        return [name for name in members if newest is None or name not in newest.standbys]

    def _unavailable_reason(self) -> str:
        nameserver, admin = self._running()
        leaders: dict[str, str] = {}
        for name, members in self._groups.items():
            voters = self._voters(members)
            running = [m for m in voters if self._hosts[m].state is ReplicaState.RUNNING]
            if 2 * len(running) <= len(voters):
                continue
            leader = self._leader_of(members)
            if leader is None:
                failures = [f"{m}: {self._hosts[m].failure}" for m in members]
                return f"{name} has no leader; {failures}"
            config = self._hosts[leader].config
            last = TEMPLATE_TOPIC if config.auto_create_topics else config.cluster_name
            if not self._hosts[leader].has_topic(last):
                return f"{leader} is still creating the system topics"
            if not self._hosts[leader].is_upgraded:
                return f"{leader} is still raising the feature level"
            leaders[name] = self.address(leader)
        try:
            known = nameserver.run(admin.cluster()).brokers
        except DLedgerError as error:
            return f"the nameserver does not respond: {error}"
        for name, address in leaders.items():
            if name not in known or known[name].addresses.get(0) != address:
                return f"the nameserver does not know the leader of {name}"
        return ""

    def _wait[T](
        self, poll: Callable[[], T | None], timeout_s: float, describe: Callable[[], str]
    ) -> T:
        """Poll a function until it returns a true value, and return that value."""
        deadline = time.monotonic() + timeout_s
        while not (value := poll()):
            if time.monotonic() >= deadline:
                raise TimeoutError(
                    f"the cluster was not ready within {timeout_s:g} s: {describe()}"
                )
            if self.interrupted.wait(_POLL_S):
                raise InterruptedError("the wait for the cluster was interrupted")
        return value


def _has_reached(host: ReplicaHost, progress: tuple[int, int]) -> bool:
    return host.state is not ReplicaState.RUNNING or (host.progress or (0, 0)) >= progress


def _merged(base: Mapping[str, Any], over: Mapping[str, Any]) -> dict[str, Any]:
    result = dict(base)
    for key, value in over.items():
        below = result.get(key)
        if isinstance(below, Mapping) and isinstance(value, Mapping):
            result[key] = _merged(below, value)
        else:
            result[key] = value
    return result
