"""Run pytest in a Windows Python under Wine, with servers on Linux. Arguments go to pytest."""

import os
import shutil
import subprocess
import sys
from pathlib import Path

from tests.platforms.remote_cluster import VARIABLE, serve_clusters

ROOT = Path(__file__).resolve().parents[2]
HOME = ROOT / "build" / "windows"
# Outside the checkout: it has a link to /, which setuptools would follow in search of packages.
PREFIX = Path.home() / ".cache" / "dledger-wine"


def main():
    os.umask(0o077)  # Windows sets no modes, and the servers refuse secrets that others can read
    PREFIX.mkdir(parents=True, exist_ok=True)
    environment = {name: value for name, value in os.environ.items() if "PYTHON" not in name}
    environment |= {
        VARIABLE: serve_clusters(),
        "WINEPREFIX": str(PREFIX),
        "WINEDEBUG": "-all",
        "WINEDLLOVERRIDES": "winedbg.exe=d",  # a crash must not wait for a debugger
        "PYTHONUNBUFFERED": "1",
    }
    # Wine 8 starts as Windows 7, which Python does not support.
    subprocess.run(["wine", "winecfg", "/v", "win10"], env=environment, check=True)
    pytest = ["-m", "pytest", "-p", "tests.platforms.windows", *sys.argv[1:]]
    # Python under Wine can use an inherited pipe as a standard stream, but not every file.
    with (
        subprocess.Popen(
            ["wine", HOME / "python" / "python.exe", *pytest],
            bufsize=0,
            cwd=ROOT,
            env=environment,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
        ) as tests,
        open(1, "wb", buffering=0, closefd=False) as output,
    ):
        shutil.copyfileobj(tests.stdout, output)
    return tests.returncode


if __name__ == "__main__":
    sys.exit(main())
