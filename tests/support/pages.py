"""A runner for the code on a documentation page. CONTRIBUTING.md describes the conventions."""

import contextlib
import os
import re
import signal
import subprocess
import sys
import time
from dataclasses import dataclass
from pathlib import Path

TIMEOUT_S = 90
README_OUTPUT = "```text\n…billing Order(item='apples', count=2)…\n```"  # of its last block
_BLOCK = re.compile(
    r"^(?:<!-- test: ([a-z ]+) -->\n)?```(\w*)\n(.*?)^```", re.MULTILINE | re.DOTALL
)
_FILE_NAME = re.compile(r"# ([\w/-]+\.\w+)\n")
_INSTALLATION = re.compile(r"pip install|bin/activate")


@dataclass
class Step:
    """A code block, with the output that the page shows for it."""

    language: str
    code: str
    mode: str
    output: str | None = None
    is_any_order: bool = False

    def accepts(self, printed):
        """Return whether `printed` is the shown output, apart from spacing. `…` is any text."""
        if self.output is None:
            return True
        if self.is_any_order:
            return sorted(printed.splitlines()) == sorted(self.output.splitlines())
        parts = (r"\s+".join(map(re.escape, part.split())) for part in self.output.split("…"))
        return re.fullmatch(".*".join(parts), printed.strip(), re.DOTALL) is not None


def steps(text):
    """Return the blocks of a page that a reader saves or runs, except for the installation."""
    found = []
    for mode, language, code in _BLOCK.findall(text):
        if language == "text":
            assert mode in ("", "any order"), mode
            assert found[-1].output is None, f"two outputs for one block: {code}"
            found[-1].output, found[-1].is_any_order = code, bool(mode)
        elif language in ("python", "sh") or _FILE_NAME.match(code):
            assert mode in ("", "background", "repeat"), mode
            if not _INSTALLATION.search(code):
                found.append(Step(language, code, mode))
    return found


def follow(text, directory, nameserver):
    """Follow a page in `directory`, and fail if a step fails or prints something else."""
    environment = {name: value for name, value in os.environ.items() if "DLEDGER" not in name}
    environment.pop("PYTHONSAFEPATH", None)  # programs import the files saved beside them
    environment |= {
        "DLEDGER_NAMESERVER": nameserver,
        "PATH": f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}",
        "PYTHONUNBUFFERED": "1",
    }
    with contextlib.ExitStack() as stack:
        for number, step in enumerate(steps(text.replace("127.0.0.1:9876", nameserver))):
            if name := _FILE_NAME.match(step.code):
                (directory / name[1]).parent.mkdir(exist_ok=True)
                (directory / name[1]).write_text(step.code, encoding="utf-8")
                continue
            log = directory / f"step-{number}.log"
            if step.mode == "background":
                process = stack.enter_context(_running(step, environment, log))
                _wait_for_output(step, process, log)
            else:
                _run(step, environment, log)


def _run(step, environment, log):
    deadline = time.monotonic() + TIMEOUT_S
    while True:
        with _running(step, environment, log) as process:
            status = process.wait(TIMEOUT_S)
        if status == 0 and step.accepts(log.read_text()):
            return
        may_repeat = step.mode == "repeat" and time.monotonic() < deadline
        assert may_repeat, f"exit code {status}\n{_report(step, log)}"


def _wait_for_output(step, process, log):
    deadline = time.monotonic() + TIMEOUT_S
    while not step.accepts(log.read_text()):
        assert process.poll() is None and time.monotonic() < deadline, _report(step, log)
        time.sleep(0.05)


@contextlib.contextmanager
def _running(step, environment, log):
    """Start a step in the directory of its log, and end its process group afterwards."""
    program = [sys.executable] if step.language == "python" else ["bash", "-e", "-o", "pipefail"]
    with log.open("w") as output:
        process = subprocess.Popen(
            [*program, "-c", step.code],
            cwd=log.parent,
            env=environment,
            stdin=subprocess.DEVNULL,
            stdout=output,
            stderr=subprocess.STDOUT,
            start_new_session=True,
        )
    try:
        yield process
    finally:
        if process.poll() is None:
            os.killpg(process.pid, signal.SIGKILL)
            process.wait()


def _report(step, log):
    return f"{step.code}\nThe page shows:\n{step.output}\nThe output is:\n{log.read_text()}"
