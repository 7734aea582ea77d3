"""Location of the server and CLI packages, and the entry point of the `dledger` command.

A checkout has `broker`, `cli`, `jepsen_tests`, `nameserver` and `store` at the top level. These
names could clash with an application's packages, so the wheel installs them in this directory, off
the import path. dledger's own processes put the directory first on `sys.path`. In an application's
process, `dledger.testing.server_loader` loads the packages under other names.
"""

from __future__ import annotations

import sys
from importlib import import_module
from importlib.machinery import ModuleSpec, PathFinder
from pathlib import Path

_HERE = Path(__file__).resolve().parent
HOME = _HERE if (_HERE / "cli").is_dir() else _HERE.parents[1]


def main() -> None:
    """Run the `dledger` command, with dledger's packages first on the import path."""
    sys.path.insert(0, str(HOME))
    import_module("cli.__main__").main()


def find(name: str) -> ModuleSpec | None:
    """Find a server or CLI package by its top-level name, such as `broker`.

    Released versions import the packages by these names. The wheel's `.pth` file (see `setup.py`)
    makes Python call this function if no other finder has the package.
    """
    return PathFinder.find_spec(name, [str(HOME)])
