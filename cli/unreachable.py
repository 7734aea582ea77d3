"""The broker groups that the current command could not reach, which it reports at its end."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field

from cli.errors import ExitCode
from cli.output import print_notice


@dataclass
class _Unreachable:
    """The broker groups that the current command could not reach.

    Attributes:
        missing: The reason for each unreachable broker group.
        changes: Whether the command changed the other broker groups.
    """

    missing: dict[str, str] = field(default_factory=dict)
    changes: bool = False


_unreachable = _Unreachable()


def record_unreachable(groups: Mapping[str, str], *, changes: bool = False) -> None:
    """Record required broker groups that the command could not reach.

    Args:
        groups: The reason for each unreachable broker group.
        changes: Whether the command changed the other broker groups.
    """
    _unreachable.missing.update(groups)
    _unreachable.changes = _unreachable.changes or changes


def covered() -> str:
    """Return the words that limit a total or a "none" to what the command has reached, or ""."""
    return " in the broker groups that respond" if _unreachable.missing else ""


def finish(code: int) -> int:
    """Report the unreachable broker groups at the end of a command.

    Returns:
        The exit code: `code`, except that success becomes failure if a required broker group
        was unreachable.
    """
    global _unreachable
    missing, changes, _unreachable = _unreachable.missing, _unreachable.changes, _Unreachable()
    if not missing:
        return code
    text = ", ".join(
        f"broker group {name} was not reached ({why})" for name, why in missing.items()
    )
    if code == ExitCode.DONE:
        code = ExitCode.UNKNOWN if changes else ExitCode.FAILED
        text += ": only the others have the change" if changes else ": its part is missing above"
    print_notice(f"error: {text}")
    return code
