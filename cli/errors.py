"""Exit codes and the errors that end a command."""

from __future__ import annotations

from enum import IntEnum

from dledger.errors import DLedgerError


class ExitCode(IntEnum):
    """The exit code of a command."""

    DONE = 0
    FAILED = 1  # and definitely had no effect
    USAGE = 2
    UNKNOWN = 3  # may or may not have taken effect
    VIOLATION = 4  # a check found a violated guarantee
    UNDECIDED = 5  # a check was inconclusive: too little activity, or it was skipped
    DIFFERENT = 6  # the cluster differs from a file of definitions


class CommandError(DLedgerError):
    """A fatal error of a command, with a one-line message for the user."""

    definite = True

    def __init__(self, text: str, exit_code: ExitCode = ExitCode.FAILED) -> None:
        super().__init__(text)
        self.exit_code = exit_code


class UsageError(CommandError):
    """Invalid usage of a command. Nothing was changed."""

    def __init__(self, text: str) -> None:
        super().__init__(text, ExitCode.USAGE)


class PortTakenError(CommandError):
    """A port that a cluster process needs is unavailable."""

    def __init__(self, address: str, what: str, why: str) -> None:
        super().__init__(f"port {address.rpartition(':')[2]} ({what}) {why}")
        self.address = address


class StartError(CommandError):
    """A cluster process failed to start."""
