"""Installation of servers from conda-forge, which is newer than the distribution."""

from __future__ import annotations

import shutil
import subprocess
from pathlib import Path

INSTALL_DIR = Path(__file__).resolve().parents[2] / "build" / "conda"


class MissingError(Exception):
    """A server is not installed and cannot be installed."""


def installed(package: str, version: str = "") -> Path:
    """Return the prefix of a package, installing it with micromamba on first use.

    The package must provide a program of the same name.

    Raises:
        MissingError: The package cannot be installed.
    """
    place = INSTALL_DIR / f"{package}-{version}".rstrip("-")
    if not (place / "bin" / package).exists():
        if shutil.which("micromamba") is None:
            raise MissingError(f"cannot install {package}: micromamba not found")
        create = ["micromamba", "create", "--yes", "--quiet", "--prefix", str(place)]
        create += ["--override-channels", "--channel", "conda-forge", f"{package}={version or '*'}"]
        if subprocess.run(create, check=False).returncode != 0:
            raise MissingError(f"micromamba could not install {package} {version}".rstrip())
    return place
