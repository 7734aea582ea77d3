"""Clock nemesis (F8): wall clock jumps and strobes."""

from __future__ import annotations

import math
import threading
import time
from collections.abc import Sequence
from pathlib import Path

from jepsen_tests.hosts.skewed_clock import set_offset_ms
from jepsen_tests.nemeses.base import ALL, FOLLOWER, LEADER, Injection, Nemesis, NemesisContext

_JUMP_MAX_S = 300.0
_JUMP_MIN_S = 1.0
_STROBE_S = (0.02, 0.25)
_TOLERANCE_MS = 400  # response time on a busy machine; less than half the smallest jump
_SAMPLES_MAX = 40


class Strobe:
    """A thread that toggles wall clocks between the true time and an offset."""

    def __init__(self, paths: Sequence[Path], jump_ms: int, period_s: float) -> None:
        self._paths = paths
        self._jump_ms = jump_ms
        self._period_s = period_s
        self._stopping = threading.Event()
        self._thread = threading.Thread(target=self._run, daemon=True, name="strobe")
        self._thread.start()

    def stop(self) -> None:
        """Stop the thread, leaving the clocks at their current offset."""
        self._stopping.set()
        self._thread.join(5.0)

    def _run(self) -> None:
        on = False
        while not self._stopping.wait(self._period_s):
            on = not on
            for path in self._paths:
                set_offset_ms(path, self._jump_ms if on else 0)


class ClockNemesis(Nemesis):
    """Wall clock faults (F8), alternating between a jump and a strobe.

    Offsets are log-uniform from 1 s to 300 s, in either direction. Proof of a jump: the target
    reports the offset. Proof of a strobe: the target reports both the offset and the true time.
    """

    name = "F8"
    title = "wall clock jumps"
    targets = (LEADER, LEADER, FOLLOWER, ALL)
    needs_clock = True

    def __init__(self) -> None:
        self._injections = 0

    def begin(self, context: NemesisContext) -> Injection:
        """Jump or strobe the target's wall clocks."""
        group, target = context.group(), self.choose_target(context)
        chosen = context.pick(group, target)
        rng = context.rng
        jump_s = math.exp(rng.uniform(math.log(_JUMP_MIN_S), math.log(_JUMP_MAX_S)))
        jump_ms = int(1000 * jump_s) * rng.choice((1, -1))
        self._injections += 1
        how = "strobe" if self._injections % 2 == 0 else "jump"
        injection = Injection(f"clock {how} {jump_ms / 1000:+.1f} s on {target}", chosen, group)
        injection.proof["offsetMs"] = jump_ms
        paths = [context.cluster.clock_file(replica) for replica in chosen]
        if how == "jump":
            for path in paths:
                set_offset_ms(path, jump_ms)
            seen = {replica: [context.cluster.wall_offset_ms(replica)] for replica in chosen}
            wanted: tuple[int, ...] = (jump_ms,)
        else:
            period_s = rng.uniform(*_STROBE_S)
            injection.proof["periodMs"] = round(1000 * period_s)
            injection.details["strobe"] = Strobe(paths, jump_ms, period_s)
            wanted = (0, jump_ms)
            seen = {replica: _watch(context, replica, wanted) for replica in chosen}
        injection.proof["seenMs"] = seen
        injection.took_effect = all(_shows(offsets, wanted) for offsets in seen.values())
        return injection

    def end(self, context: NemesisContext, injection: Injection) -> None:
        """Reset the clocks."""
        strobe = injection.details.pop("strobe", None)
        if strobe is not None:
            strobe.stop()
        for replica in injection.targets:
            set_offset_ms(context.cluster.clock_file(replica), 0)


def _watch(context: NemesisContext, replica: str, wanted: Sequence[int]) -> list[int | None]:
    """Sample a strobing clock until all `wanted` offsets were seen, and return the samples."""
    seen: list[int | None] = []
    for sample in range(_SAMPLES_MAX):
        seen.append(context.cluster.wall_offset_ms(replica))
        if _shows(seen, wanted):
            break
        time.sleep(0.01 + 0.003 * (sample % 7))  # vary the interval to avoid aliasing
    return seen


def _shows(seen: Sequence[int | None], wanted: Sequence[int]) -> bool:
    return all(
        any(ms is not None and abs(ms - expected) < _TOLERANCE_MS for ms in seen)
        for expected in wanted
    )
