"""A cluster whose hosts are network namespaces, isolated from the outside network."""

from __future__ import annotations

import json
import os
import shlex
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import IO, Any

from cli.cluster import probe
from jepsen_tests.hosts.cleanup import CleanUp
from jepsen_tests.hosts.cluster import new_run_id
from jepsen_tests.hosts.network import NamespaceNetwork

ROOT = Path(__file__).resolve().parents[2]
MOVING = Path(__file__).resolve().parent
HOSTS = ("a", "b", "c", "d", "e", "f")  # the last three are relocation targets
NAMESERVERS = ("n", "m")
DNS = ("first", "second")
CLIENT = "client"
PORT, RAFT_PORT, NAMESERVER_PORT = 10911, 10912, 9876
NAMESERVER = f"nameserver.test:{NAMESERVER_PORT}"
REPLICAS = ("broker-a-0", "broker-a-1", "broker-a-2")
WAIT_S = 60.0


class Site:
    """Three replicas, a nameserver, two DNS servers and a client, each on its own host.

    Args:
        folder: Empty directory for all data.
        clean_up: Stops the processes and removes the hosts.
        by_name: Whether replicas address each other by DNS name instead of IP address.
    """

    def __init__(self, folder: Path, clean_up: CleanUp, *, by_name: bool = False) -> None:
        self._folder, self._clean_up, self._by_name = folder, clean_up, by_name
        hosts = (*HOSTS, *NAMESERVERS, *DNS, CLIENT)
        self.network = NamespaceNetwork(new_run_id(), hosts, clean_up)
        self.replica_hosts = dict(zip(REPLICAS, HOSTS, strict=False))
        self._processes: dict[str, subprocess.Popen[bytes]] = {}
        self._names = folder / "names.json"
        self._write_names(NAMESERVERS[0])
        (folder / "resolv.conf").write_text(
            "".join(f"nameserver {self.network.address(host)}\n" for host in DNS)
        )
        for host in DNS:
            self.start(host, host, str(MOVING / "dns.py"), self.network.address(host), self._names)
        logs = [folder / f"{host}.log" for host in DNS]
        self.wait(lambda: all(log.read_text() for log in logs), "the DNS servers listen")
        self.start_nameserver(NAMESERVERS[0])

    # --- processes ----------------------------------------------------------------------------

    def start(
        self,
        name: str,
        host: str,
        *arguments: object,
        program: Path = ROOT,
        **settings: Any,
    ) -> subprocess.Popen[bytes]:
        """Start Python on a host, resolving names through the site's DNS servers."""
        line = shlex.join([sys.executable, "-P", *map(str, arguments)])
        resolver = shlex.quote(str(self._folder / "resolv.conf"))
        script = f"mount --bind {resolver} /etc/resolv.conf && exec {line}"
        with (self._folder / f"{name}.log").open("ab") as log:
            process = subprocess.Popen(
                [*self.network.command_prefix(host), "unshare", "--mount", "sh", "-ec", script],
                stderr=log,
                env={**os.environ, "PYTHONPATH": str(program), "PYTHONUNBUFFERED": "1"},
                start_new_session=True,
                **{"stdin": subprocess.DEVNULL, "stdout": log, **settings},
            )
        self._processes[name] = process
        self._clean_up.add(name, lambda: _end(process))
        return process

    def start_nameserver(self, host: str) -> None:
        """Start a nameserver and point the nameserver's DNS name at it."""
        self._write_names(host)
        address = f"{self.network.address(host)}:{NAMESERVER_PORT}"
        self.start(f"nameserver-{host}", host, "-m", "nameserver", "--listen", address)

    def start_replica(self, name: str, program: Path = ROOT) -> None:
        """Start a replica on its current host."""
        home = self._folder / name
        home.mkdir(exist_ok=True)
        self.start(name, self.replica_hosts[name], "-m", "broker", "--config", home / "broker.toml",
                   program=program)  # fmt: skip

    def stop(self, name: str, number: signal.Signals = signal.SIGTERM) -> None:
        """Signal a process and wait for it to exit."""
        process = self._processes[name]
        process.send_signal(number)
        process.wait(WAIT_S)

    def pause(self, name: str) -> None:
        """Suspend a process with SIGSTOP."""
        self._processes[name].send_signal(signal.SIGSTOP)

    # --- configuration ------------------------------------------------------------------------

    def configure(self, names: Sequence[str] = REPLICAS) -> None:
        """Write the replicas' configuration files with the current addresses."""
        entries = "".join(
            f'\n[[replicas]]\nid = "{name}"\naddress = "{self.host(name)}:{PORT}"\n'
            f'raft_address = "{self.host(name)}:{RAFT_PORT}"\n'
            for name in REPLICAS
        )
        for name in names:
            home = self._folder / name
            home.mkdir(exist_ok=True)
            (home / "broker.toml").write_text(
                f'broker_name = "broker-a"\nreplica_id = "{name}"\ndata_directory = "{home}"\n'
                f'listen_host = "0.0.0.0"\nnameservers = ["{NAMESERVER}"]\n{entries}'
            )

    def host(self, name: str) -> str:
        """Return the DNS name or IP address by which peers reach a replica."""
        return f"{name}.test" if self._by_name else self.network.address(self.replica_hosts[name])

    def _write_names(self, nameserver: str) -> None:
        names = {NAMESERVER.partition(":")[0]: self.network.address(nameserver)}
        names |= {
            f"{name}.test": self.network.address(host) for name, host in self.replica_hosts.items()
        }
        new = self._names.with_suffix(".new")
        new.write_text(json.dumps(names))
        new.replace(self._names)

    # --- status ---

    def table(self, name: str) -> Mapping[str, str]:
        """Return a replica's runtime info, which is empty if it does not respond."""
        address = f"{self.network.address(self.replica_hosts[name])}:{PORT}"
        return self.network.call(lambda: probe.broker_runtime(address, timeout_s=0.5)) or {}

    def registered(self, host: str) -> set[str]:
        """Return the replica addresses registered with the nameserver on `host`."""
        address = f"{self.network.address(host)}:{NAMESERVER_PORT}"
        known = self.network.call(lambda: probe.cluster_addresses(address, timeout_s=0.5)) or {}
        return {replica for group in known.values() for replica in group.values()}

    def leader(self) -> str:
        """Wait for a leader and return its name."""
        found: list[str] = []

        def serves() -> bool:
            found[:] = [name for name in REPLICAS if self.table(name).get("raftServing") == "true"]
            return len(found) == 1

        self.wait(serves, "a replica leads")
        return found[0]

    def wait_ready(self, name: str) -> None:
        """Wait until a replica has caught up with the leader."""

        def ready() -> bool:
            mine, leading = self.table(name), self.table(self.leader())
            return bool(mine) and int(leading["commitIndex"]) - int(mine["appliedIndex"]) < 100

        self.wait(ready, f"{name} has caught up")

    def wait(self, condition: Callable[[], bool], what: str) -> None:
        """Wait up to `WAIT_S` seconds for a condition."""
        deadline = time.monotonic() + WAIT_S
        while not condition():
            if time.monotonic() > deadline:
                raise TimeoutError(
                    f"timed out after {WAIT_S:.0f} s waiting until {what}; see {self._folder}"
                )
            time.sleep(0.1)


class Clients:
    """The producer and the consumer of `load.py`."""

    def __init__(self, site: Site) -> None:
        self.newest: dict[str, Any] = {"acknowledged": 0}
        self._site = site
        self._process = site.start(
            CLIENT, CLIENT, MOVING / "load.py", NAMESERVER,
            stdin=subprocess.PIPE, stdout=subprocess.PIPE,
        )  # fmt: skip
        self._reader = threading.Thread(target=self._read, args=(self._process.stdout,))
        self._reader.start()

    def wait_more(self, count: int = 500) -> None:
        """Wait until `count` more sends are acknowledged."""
        wanted = self.newest["acknowledged"] + count
        self._site.wait(lambda: self.newest["acknowledged"] >= wanted, "sends are acknowledged")

    def finish(self) -> dict[str, Any]:
        """Stop the clients and return their summary."""
        assert self._process.stdin is not None
        self._process.stdin.close()
        self._process.wait(2 * WAIT_S)
        self._reader.join()
        return self.newest

    def _read(self, lines: IO[bytes]) -> None:
        with lines:
            for line in lines:
                self.newest = json.loads(line)


def _end(process: subprocess.Popen[bytes]) -> None:
    if process.poll() is None:
        process.kill()
        process.wait(10)
