"""The order in which one run of a backup copies several broker groups. No I/O.

Data that passes from a broker group to one that was copied earlier is in neither copy:

* Forwarded outputs are recovered by the restore, from a snapshot that is older than the other
  copies. A first round provides these snapshots. The second round is incremental, and thus short.
* A retiring broker group deletes the messages that it has moved, so it is copied first.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import TypeVar

T = TypeVar("T")


def copy_in_rounds(
    names: Sequence[str], copy: Callable[[str], T], find_retiring: Callable[[], set[str]]
) -> dict[str, T]:
    """Copy the broker groups, and return the result of each one's last copy."""
    results = {name: copy(name) for name in names}
    while len(names) > 1:
        retiring = find_retiring()
        results |= {name: copy(name) for name in sorted(names, key=lambda n: n not in retiring)}
        if find_retiring() <= retiring:
            break
    return results
