"""Links between namespaces that delay, duplicate, reorder, corrupt or drop frames."""

from __future__ import annotations

import contextlib
import json
import subprocess
import sys
import threading
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any

from cli.cluster.processes import server_environment
from jepsen_tests.hosts.cleanup import CleanUp
from jepsen_tests.hosts.link_shape import LinkShape
from jepsen_tests.hosts.packet_switch import detour_port, inner_port
from jepsen_tests.hosts.shell import HarnessError, run_tool, try_tool

_OFFLOADS = ("tx", "tso", "gso", "gro")
_RESPONSE_TIMEOUT_S = 10.0


class SwitchProcess:
    """Handle to a `packet_switch` subprocess."""

    def __init__(self, prefix: Sequence[str], seed: str) -> None:
        """Start the process.

        Args:
            prefix: Command prefix that enters the bridge's namespace.
            seed: Random seed for the faults applied to frames.
        """
        module = "jepsen_tests.hosts.packet_switch"
        self._child = subprocess.Popen(
            [*prefix, sys.executable, "-P", "-m", module, seed],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            env=server_environment(),
            start_new_session=True,
        )

    def request(self, command: dict[str, Any]) -> dict[str, Any]:
        """Send a command and return the response.

        Raises:
            HarnessError: The command failed or the process has exited.
        """
        timer = threading.Timer(_RESPONSE_TIMEOUT_S, self._child.kill)
        timer.start()
        try:
            if self._child.stdin is None or self._child.stdout is None:
                raise HarnessError("the packet switch has no pipes")
            self._child.stdin.write(json.dumps(command).encode() + b"\n")
            self._child.stdin.flush()
            line = self._child.stdout.readline()
        except OSError as error:
            raise HarnessError(f"cannot communicate with the packet switch: {error}") from error
        finally:
            timer.cancel()
        if not line:
            raise HarnessError(f"the packet switch exited: {self._kill_and_read_error()}")
        response: dict[str, Any] = json.loads(line)
        if "error" in response:
            raise HarnessError(f"packet switch command failed: {response['error']}")
        return response

    def close(self) -> None:
        """Stop the process."""
        for pipe in (self._child.stdin, self._child.stdout, self._child.stderr):
            if pipe is not None:
                with contextlib.suppress(OSError):
                    pipe.close()
        try:
            self._child.wait(2.0)
        except subprocess.TimeoutExpired:
            self._child.kill()
            self._child.wait(5.0)

    def _kill_and_read_error(self) -> str:
        self._child.kill()
        text = self._child.stderr.read().decode(errors="replace") if self._child.stderr else ""
        return text.strip().splitlines()[-1] if text.strip() else "no message"


class FaultyLinks:
    """Router that diverts a host through the packet switch while it has a faulty link."""

    def __init__(self, switch: str, namespaces: Iterable[str], clean_up: CleanUp) -> None:
        """Initialize; the packet switch starts when the first link becomes faulty.

        Args:
            switch: The namespace of the bridge `br0`.
            namespaces: The namespaces of all hosts, each with an interface `e0`.
            clean_up: Receives the step that stops the packet switch.
        """
        self._switch = switch
        self._namespaces = list(namespaces)
        self._clean_up = clean_up
        self._process: SwitchProcess | None = None
        self._ports: set[str] = set()

    def set(self, links: Mapping[tuple[str, str], LinkShape], seed: str) -> None:
        """Apply faults to these links and heal all other links.

        Args:
            links: Faults by (sender's port `pN`, receiver's address).
            seed: Random seed for the packet switch, if it is not running yet.

        Raises:
            HarnessError: A system command or the packet switch failed.
        """
        ports = {port for port, _ in links}
        if self._process is None:
            if not links:
                return
            self._process = self._start(seed)
        for port in sorted(ports - self._ports):
            self._add_detour(port)
        shaped = [[port, address, shape.to_json()] for (port, address), shape in links.items()]
        self._process.request({"ports": sorted(ports), "links": shaped})
        for port in sorted(self._ports - ports):
            self._remove_detour(port)
        self._ports = ports

    def counts(self) -> Counter[str]:
        """Return the frame counters, summed over all links."""
        total: Counter[str] = Counter()
        if self._process is not None:
            for counts in self._process.request({})["counts"].values():
                total.update(counts)
        return total

    def _start(self, seed: str) -> SwitchProcess:
        for namespace in self._namespaces:
            # Disable offloading: on this path nothing segments frames or fills in checksums.
            words = [word for name in _OFFLOADS for word in (name, "off")]
            run_tool(["ip", "netns", "exec", namespace, "ethtool", "-K", "e0", *words])
        prefix = ("nsenter", f"--net={Path('/run/netns') / self._switch}", "--")
        process = SwitchProcess(prefix, seed)
        self._clean_up.add("packet switch", process.close)
        return process

    def _add_detour(self, port: str) -> None:
        outer, inner = detour_port(port), inner_port(port)
        steps = [
            f"link add {outer} type veth peer name {inner}",
            f"link set {inner} up",
            f"link set {port} nomaster",
            f"link set {outer} master br0 up",
        ]
        run_tool(["ip", "-n", self._switch, "-batch", "-"], stdin="\n".join(steps) + "\n")

    def _remove_detour(self, port: str) -> None:
        try_tool(["ip", "-n", self._switch, "link", "del", detour_port(port)])
        run_tool(["ip", "-n", self._switch, "link", "set", port, "master", "br0"])
