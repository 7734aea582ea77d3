"""Running a `dledger` command in the test's process, which saves the second that a start takes."""

import io
import os
import sys
import tempfile
from subprocess import CompletedProcess
from unittest import mock

from cli.main import run


def run_command(*arguments, code=0, nameserver=None, stdin=b""):
    """Run a command, check its exit code unless that is None, and return it with both outputs.

    `nameserver` is the command's DLEDGER_NAMESERVER. A command that leaves processes running, or
    that a test signals, needs a process of its own.
    """
    words = [*map(str, arguments)]
    out, err = (io.TextIOWrapper(io.BytesIO(), "utf-8", write_through=True) for _ in range(2))
    with (
        tempfile.TemporaryFile("w+") as source,
        mock.patch.multiple(sys, stdin=source, stdout=out, stderr=err),
        mock.patch.dict(os.environ, DLEDGER_NAMESERVER=nameserver or ""),
    ):
        source.buffer.write(stdin)
        source.seek(0)
        done = CompletedProcess(words, run(words), out.buffer.getvalue(), err.buffer.getvalue())
    assert code in (None, done.returncode), (
        done.returncode,
        done.stdout[-3000:],
        done.stderr[-2000:],
    )
    assert b"Traceback" not in done.stderr
    return done
