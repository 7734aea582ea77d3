"""Type-check the code for macOS and Windows, to find names that those platforms lack.

Only the standard library differs between platforms, and the main run of mypy checks everything
else. These runs therefore cover the files that use a platform-dependent module.
"""

import re
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
PACKAGES = {
    "darwin": ("dledger", "cli", "broker", "nameserver", "store"),
    "win32": ("dledger", "cli"),
}
# These run servers, systemd units or Celery workers. On Windows they need only be importable.
NOT_FOR_WINDOWS = {
    "cli/cluster/host.py",
    "cli/cluster/plan_host.py",
    "cli/cluster/processes.py",
    "cli/commands/service.py",
    "dledger/celery/inbox.py",
    "dledger/celery/prefork.py",
    "dledger/runtime/systemd.py",
}
DEPENDS_ON_PLATFORM = re.compile(
    r"^\s*(import|from) (ctypes|errno|fcntl|grp|mmap|multiprocessing|os|pty|pwd|resource|select"
    r"|selectors|shutil|signal|socket|stat|subprocess|sys|syslog|termios|time|tty)\b|_unix_",
    re.MULTILINE,
)


def check(platform):
    files = {
        path.relative_to(ROOT).as_posix()
        for package in PACKAGES[platform]
        for path in (ROOT / package).rglob("*.py")
        if DEPENDS_ON_PLATFORM.search(path.read_text(encoding="utf-8"))
    }
    if platform == "win32":
        files -= NOT_FOR_WINDOWS
    options = [
        f"--platform={platform}",
        f"--cache-dir=.mypy_cache/{platform}",
        "--follow-imports=silent",
    ]
    command = [sys.executable, "-m", "mypy", *options, *sorted(files)]
    done = subprocess.run(command, cwd=ROOT, stdout=subprocess.PIPE, text=True, check=False)
    print(f"mypy for {platform}:\n{done.stdout}", end="")
    return done.returncode == 0


if __name__ == "__main__":
    with ThreadPoolExecutor() as pool:
        sys.exit(0 if all(pool.map(check, PACKAGES)) else 1)
