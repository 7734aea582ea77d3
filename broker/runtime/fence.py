"""A replica's view of whether its broker group is fenced. See `broker.replicated.fence`. No I/O."""

from __future__ import annotations

from broker.replicated.fence import state_of
from store.state.feature_tables import RowReader


class Fence:
    """The replicated state, and the nameservers' notices that are not yet part of it.

    A notice takes effect at once, so that no send is stored while the leader replicates it.

    Attributes:
        is_fenced: Whether sends are refused.
        stored: The replicated state.
    """

    def __init__(self, rows: RowReader) -> None:
        self._rows = rows
        self._notices: set[str] = set()  # the addresses of the nameservers
        self.reload()
        rows.on_replaced(self.reload)

    def reload(self) -> None:
        """Read the replicated state, which supersedes the notices so far."""
        self._notices.clear()
        self.stored = state_of(self._rows)
        self.is_fenced = self.stored.is_fenced

    def observe(self, nameserver: str, tombstone: str | None) -> None:
        """Record the broker group's tombstone at a nameserver, or that it has none."""
        if tombstone not in (None, str(self.stored.fence_id)):
            self._notices.add(nameserver)
        else:
            self._notices.discard(nameserver)
        self.is_fenced = self.stored.is_fenced or bool(self._notices)

    def voids_sends_at(self, index: int) -> bool:
        """Return whether the ids of sends in a log entry are void. State rows have index 0."""
        return self.is_fenced or index < self.stored.index
