"""Disk nemeses: full or failing disks (F9), power loss (F10) and bit flips (F11)."""

from __future__ import annotations

import contextlib
import signal
import subprocess
import time
from pathlib import Path
from typing import ClassVar

from jepsen_tests.hosts.capabilities import Capabilities
from jepsen_tests.hosts.shell import HarnessError, tool_environment
from jepsen_tests.nemeses.base import (
    ALL,
    FOLLOWER,
    LEADER,
    MAJORITY,
    MINORITY,
    Injection,
    Nemesis,
    NemesisContext,
)
from jepsen_tests.nemeses.processes import stop_all

_SYNCS = "fsync,fdatasync,msync"
_START_S = 20.0


class Tracer:
    """An strace attached to a running process, which fails or delays its system calls."""

    def __init__(self, pid: int, calls: str, inject: str, log: Path) -> None:
        """Attach to the process.

        Raises:
            HarnessError: strace exited or did not attach within 5 s.
        """
        self.log = log
        options = ["-qq", "-f", "-e", f"trace={calls}", "-e", f"inject={calls}:{inject}"]
        self._child = subprocess.Popen(
            ["strace", *options, "-o", str(log), "-p", str(pid)],  # noqa: S607
            stdin=subprocess.DEVNULL,
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
            env=tool_environment(),
            start_new_session=True,
        )
        deadline = time.monotonic() + 5.0
        while not _is_traced(pid):
            if self._child.poll() is not None or time.monotonic() > deadline:
                self.detach()
                raise HarnessError(f"strace could not attach to pid {pid}")
            time.sleep(0.01)

    def detach(self) -> None:
        """Stop strace; the traced process continues."""
        if self._child.poll() is None:
            self._child.send_signal(signal.SIGINT)
            try:
                self._child.wait(5.0)
            except subprocess.TimeoutExpired:
                self._child.kill()
                self._child.wait(5.0)

    def injected(self) -> int:
        """Return the number of system calls that were made to fail."""
        with contextlib.suppress(OSError):
            lines = self.log.read_text(errors="replace").splitlines()
            return sum("(INJECTED" in line for line in lines)
        return 0

    def delayed(self) -> int:
        """Return the number of system calls that were delayed."""
        with contextlib.suppress(OSError):
            return self.log.read_text(errors="replace").count("(DELAYED")
        return 0


def _is_traced(pid: int) -> bool:
    with contextlib.suppress(OSError):
        for line in Path(f"/proc/{pid}/status").read_text(encoding="ascii").splitlines():
            if line.startswith("TracerPid:"):
                return line.split()[1] != "0"
    return False


class DiskNemesis(Nemesis):
    """Disk faults (F9): a full disk, slow syncs, or a failed sync that must stop the replica."""

    name = "F9"
    title = "disk full, EIO, slow sync"
    targets = (LEADER, FOLLOWER)
    needs_images = True
    _shapes: ClassVar[tuple[str, ...]] = ("full", "EIO on sync", "slow sync")

    def __init__(self) -> None:
        self._injections = 0

    def unavailable(self, capabilities: Capabilities) -> str:
        """Return why disk images or strace are unavailable, or ""."""
        return capabilities.loop or capabilities.strace

    def begin(self, context: NemesisContext) -> Injection:
        """Inject the next kind of disk fault on one replica."""
        group, target = context.group(), self.choose_target(context)
        replica = context.pick(group, target)[0]
        shape = self._shapes[self._injections % len(self._shapes)]
        self._injections += 1
        injection = Injection(f"{shape} of {target}", [replica], group, {"shape": shape})
        if shape == "full":
            injection.proof["freeBytes"] = context.images.fill(replica)
            return injection
        pid = context.cluster.pid(replica)
        if pid is None:
            raise HarnessError(f"{replica} is not running")
        delay = context.rng.choice((50, 150, 500))
        inject = "error=EIO" if shape.startswith("EIO") else f"delay_enter={delay * 1000}"
        log = context.cluster.directory / replica / "strace.log"
        injection.details["tracer"] = Tracer(pid, _SYNCS, inject, log)
        if shape == "slow sync":
            injection.proof["delayMs"] = delay
        return injection

    def end(self, context: NemesisContext, injection: Injection) -> None:
        """Heal the disk and restart the replica if it has exited, as it must after EIO."""
        shape, replica = injection.details.pop("shape"), injection.targets[0]
        if shape == "full":
            injection.proof["refusals"] = _log_count(context, replica, ("disk", "space"))
            context.images.drain(replica)
            injection.took_effect = injection.proof["freeBytes"] < 4096
            if context.cluster.pid(replica) is None:
                injection.proof["stopped"] = context.cluster.log_tail(replica)
        elif shape == "slow sync":
            tracer = injection.details.pop("tracer")
            tracer.detach()
            injection.proof["syncsDelayed"] = tracer.delayed()
            injection.took_effect = tracer.delayed() > 0
        else:
            code = context.cluster.wait_gone(replica, 5.0)
            tracer = injection.details.pop("tracer")
            tracer.detach()
            injection.proof["syncsFailed"] = tracer.injected()
            injection.proof["exitCode"] = code
            if code is None:
                injection.proof["still runs after a failed sync"] = True
            injection.took_effect = tracer.injected() > 0 and code is not None
        context.cluster.start(replica)


def _log_count(context: NemesisContext, replica: str, words: tuple[str, ...]) -> int:
    with contextlib.suppress(OSError):
        text = context.cluster.log_path(replica).read_text(errors="replace").lower()
        return sum(any(word in line for word in words) for line in text.splitlines())
    return 0


class PowerNemesis(Nemesis):
    """Power loss (F10): the targets simultaneously lose all unsynced data.

    Proof: of two files written just before, the synced file survives and the unsynced file does
    not.
    """

    name = "F10"
    title = "power loss"
    targets = (LEADER, MINORITY, MAJORITY, ALL, ALL)
    needs_images = True
    hold_s = (0.3, 2.0)

    def unavailable(self, capabilities: Capabilities) -> str:
        """Return why disk images are unavailable, or ""."""
        return capabilities.loop

    def begin(self, context: NemesisContext) -> Injection:
        """Cut the power of the target."""
        group, target = context.group(), self.choose_target(context)
        chosen = context.pick(group, target)
        return self.begin_on(context, chosen, Injection(f"power loss of {target}", chosen, group))

    def begin_on(
        self, context: NemesisContext, chosen: list[str], injection: Injection
    ) -> Injection:
        """Cut the power of the `chosen` replicas."""
        images, cluster = context.images, context.cluster
        injection.targets = list(chosen)
        # Each synced canary is written first, so that its sync cannot persist the unsynced canary.
        canaries = {replica: images.write_canaries(replica) for replica in chosen}
        stop_all(cluster, chosen)
        for replica in chosen:
            images.snapshot(replica)
        for replica in chosen:
            cluster.kill(replica)
        for replica in chosen:
            images.lose_power(replica)
        kept = {r: synced.exists() for r, (synced, _) in canaries.items()}
        lost = {
            r: not unsynced.exists() or not unsynced.read_bytes().strip(b"\0")
            for r, (_, unsynced) in canaries.items()
        }
        injection.proof = {"syncedKept": kept, "unsyncedLost": lost}
        injection.took_effect = all(kept.values()) and all(lost.values())
        for pair in canaries.values():
            for path in pair:
                path.unlink(missing_ok=True)
        return injection

    def end(self, context: NemesisContext, injection: Injection) -> None:
        """Restart the replicas."""
        for replica in injection.targets:
            context.cluster.start(replica)


class BitFlipNemesis(Nemesis):
    """Log corruption (F11): one bit flips in the log of a stopped follower.

    The replica must detect the corruption and repair it from a peer before it starts.
    """

    name = "F11"
    title = "bit flip"
    targets = (FOLLOWER,)
    hold_s = (1.0, 2.0)

    def begin(self, context: NemesisContext) -> Injection:
        """Kill a follower, flip a bit inside its newest segment, and restart it."""
        group = context.group()
        replica = context.pick(group, FOLLOWER)[0]
        context.cluster.kill(replica)
        injection = Injection("bit flip on a follower", [replica], group)
        directory = context.cluster.volumes.directory(replica) / "log"
        flipped = _flip_bit(context, directory)
        if flipped is None:
            context.cluster.start(replica)
            raise HarnessError(f"cannot flip a bit: the log in {directory} is too short")
        path, position, mask = flipped
        injection.details["flip"] = (str(path), position, mask, _byte_at(path, position))
        injection.proof["flipped"] = f"{path.name} at {position}"
        context.cluster.start(replica)
        return injection

    def end(self, context: NemesisContext, injection: Injection) -> None:
        """Record whether the replica repaired the bit. Otherwise restore it and restart."""
        replica = injection.targets[0]
        path, position, mask, damaged = injection.details.pop("flip")
        code = _wait_exit_or_serving(context, replica)
        is_repaired = _byte_at(Path(path), position) != damaged
        injection.proof["exitCode"] = code
        injection.proof["repaired"] = is_repaired
        if code is not None or not is_repaired:
            injection.proof["said"] = context.cluster.log_tail(replica).splitlines()[-1:]
            if code is None:
                context.cluster.kill(replica)
            if not is_repaired:
                _xor(Path(path), position, mask)
            context.cluster.start(replica)
        injection.took_effect = code is None and is_repaired


def _byte_at(path: Path, position: int) -> int | None:
    """Return a byte of a file, or None if retention has deleted the file."""
    try:
        with path.open("rb") as file:
            file.seek(position)
            return file.read(1)[0]
    except FileNotFoundError:
        return None


def _wait_exit_or_serving(context: NemesisContext, replica: str) -> int | None:
    """Wait until a starting replica exits or serves; return its exit code, or None.

    On a busy machine, startup alone takes seconds.
    """
    deadline = time.monotonic() + _START_S
    while time.monotonic() < deadline:
        code = context.cluster.wait_gone(replica, 0.5)
        if code is not None:
            return code
        if context.cluster.wall_offset_ms(replica) is not None:
            break
    return None


def _flip_bit(context: NemesisContext, directory: Path) -> tuple[Path, int, int] | None:
    """Flip a bit well before the end of the written data, so that valid records follow it."""
    segments = [path for path in sorted(directory.iterdir()) if path.name.isdigit()]
    if not segments:
        return None
    path = segments[-1]
    with path.open("rb") as file:
        data = file.read()
    used = len(data.rstrip(b"\0"))
    if used < 4096:
        return None
    position = context.rng.randrange(used // 4, used // 2)
    mask = 1 << context.rng.randrange(8)
    _xor(path, position, mask)
    return path, position, mask


def _xor(path: Path, position: int, mask: int) -> None:
    with path.open("r+b") as file:
        file.seek(position)
        byte = file.read(1)[0]
        file.seek(position)
        file.write(bytes((byte ^ mask,)))
