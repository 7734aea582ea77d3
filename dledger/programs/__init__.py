"""Where the packages of the `dledger` command and of the servers lie, and how the command starts.

A checkout has `broker`, `cli`, `jepsen_tests`, `nameserver` and `store` at its top. Applications
have packages of such names, too, so the wheel has ours in this folder, where no import of theirs
looks. Processes of our own have the folder first on their import path; in an application's process
`dledger.testing.server_loader` loads what the embedded cluster needs under other names.
"""

from __future__ import annotations

import sys
from importlib import import_module
from importlib.machinery import ModuleSpec, PathFinder
from pathlib import Path

_HERE = Path(__file__).resolve().parent
HOME = _HERE if (_HERE / "cli").is_dir() else _HERE.parents[1]


def main() -> None:
    """Runs the `dledger` command, whatever packages the environment has beside ours."""
    sys.path.insert(0, str(HOME))
    import_module("cli.main").main()


def find(name: str) -> ModuleSpec | None:
    """Finds one of the packages for a program that imports it by its own name.

    Released versions installed them at the top level. The wheel's `.pth` file (see `setup.py`)
    has Python ask here, after everything else, for a package that nobody has.
    """
    return PathFinder.find_spec(name, [str(HOME)])
