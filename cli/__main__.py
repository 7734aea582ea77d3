"""Entry point of the `dledger` command, also run by `python -P -m cli`.

This module adds the test harness's commands as `dledger jepsen`. The harness uses `cli`, so no
other module of `cli` may import it.
"""

from cli.main import add_commands, app, main, run
from jepsen_tests import commands

__all__ = ["app", "main", "run"]

add_commands("jepsen", commands.app)

if __name__ == "__main__":
    main()
