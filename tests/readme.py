"""Run the README's first commands and its Python example with the `dledger` of this Python.

`make test-lowest` runs this with the oldest dependencies that `pyproject.toml` allows. The cluster
uses the README's default ports on loopback, so no other cluster may be running there.
"""

import os
import re
import subprocess
import sys
import tempfile
from pathlib import Path

README = (Path(__file__).resolve().parent.parent / "README.md").read_text(encoding="utf-8")
WORKER = """
python shop.py || exit
PYTHONUNBUFFERED=1 dledger run shop:app >orders.txt &
for _ in $(seq 600); do [ -s orders.txt ] && break; sleep 0.1; done
kill $! && wait $! && cat orders.txt
"""
# Together these import every dependency, including those that are loaded on demand.
OTHER_COMMANDS = """
dledger --help
dledger status
dledger console --help
dledger demo --messages 1000
python -c 'import dledger.celery.transport, dledger.taskiq, dledger.opentelemetry'
"""


def first_block(language):
    return re.search(rf"^```{language}\n(.*?)^```", README, re.MULTILINE | re.DOTALL)[1]


def run(command, directory):
    print("$", command, flush=True)
    environment = {key: value for key, value in os.environ.items() if "DLEDGER" not in key}
    environment["PATH"] = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"
    return subprocess.run(
        ["bash", "-o", "pipefail", "-c", command],
        cwd=directory,
        env=environment,
        stdout=subprocess.PIPE,
        text=True,
        timeout=180,
        check=True,
    ).stdout


def main():
    commands = [line for line in first_block("sh").splitlines() if "dledger" in line]
    with tempfile.TemporaryDirectory() as directory:
        Path(directory, "shop.py").write_text(first_block("python"), encoding="utf-8")
        try:
            outputs = [run(command, directory) for command in commands]
            assert outputs[-1] == "world\n", outputs[-1]
            output = run(WORKER, directory)
            assert output == "billing Order(item='apples', count=2)\n", output
            for command in OTHER_COMMANDS.strip().splitlines():
                run(command, directory)
        finally:
            run("dledger down", directory)


if __name__ == "__main__":
    main()
