"""A modest load from a container, a pod or a host, and the check that none of it is lost."""

import itertools
import secrets
import subprocess
import threading
import time
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Self

from tests.deploy.shell import run
from tests.support.waiting import wait_until

PROGRAM = Path(__file__).with_name("load_program.py").read_text()


class Load:
    """Sends numbered messages to an existing topic during a `with` block.

    `python` is a command that starts Python with dledger and passes on its standard input, such as
    `docker exec -i NAME python`. The `DLEDGER_*` variables there select the cluster and the user.

    Attributes:
        acknowledged: Time of the acknowledgement, by message number.
        failed: Error of the send, by message number.
    """

    def __init__(self, python: Sequence[object], topic: str = "load") -> None:
        self.acknowledged: dict[int, float] = {}
        self.failed: dict[int, str] = {}
        self._python = [str(word) for word in python]
        self._arguments = [topic, secrets.token_hex(4)]
        self._reader = threading.Thread(target=self._record, daemon=True)

    def __enter__(self) -> Self:
        self._process = subprocess.Popen(
            [*self._python, "-c", PROGRAM, "send", *self._arguments],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
        )
        self._reader.start()
        try:
            self.wait_acknowledged()
        except BaseException:
            self._stop()
            raise
        return self

    def __exit__(self, kind: type[BaseException] | None, *_: object) -> None:
        code = self._stop()
        assert kind or code == 0, f"the load exited with {code}"

    def wait_acknowledged(self, more: int = 20, within_s: float = 300) -> None:
        """Wait until `more` further messages are acknowledged."""
        goal = len(self.acknowledged) + more
        wait_until(
            lambda: len(self.acknowledged) >= goal or not self._reader.is_alive(),
            lambda: f"{more} acknowledgements; last errors: {list(self.failed.values())[-3:]}",
            within_s,
        )
        assert len(self.acknowledged) >= goal, "the load exited: see its standard error"

    def longest_gap_s(self) -> float:
        """Return the longest interval between consecutive acknowledgements."""
        times = list(self.acknowledged.values())
        return max(after - before for before, after in itertools.pairwise(times))

    def check(self, python: Sequence[object] = (), numbers: Iterable[int] | None = None) -> None:
        """Assert that the acknowledged messages, or those in `numbers`, are stored unaltered."""
        expected = set(self.acknowledged if numbers is None else numbers)
        assert expected, "nothing was acknowledged"
        output = run(*(python or self._python), "-c", PROGRAM, "read", *self._arguments)
        found = [line.split() for line in output.splitlines()]
        altered = [number for number, outcome in found if outcome != "ok"]
        assert not altered, f"{len(altered)} messages are altered: {altered[:10]}"
        lost = sorted(expected - {int(number) for number, _ in found})
        assert not lost, f"{len(lost)} of {len(expected)} messages are lost: {lost[:10]}"

    def _record(self) -> None:
        with self._process.stdout as lines:
            for line in lines:
                number, outcome = line.strip().split(" ", 1)
                if outcome == "ok":
                    self.acknowledged[int(number)] = time.monotonic()
                else:
                    self.failed[int(number)] = outcome

    def _stop(self) -> int:
        self._process.stdin.close()
        self._reader.join(120)
        if self._reader.is_alive():
            self._process.kill()
        return self._process.wait(60)
