"""A replica's view of `broker.replicated.fence`, and the errors that it causes. No I/O."""

from __future__ import annotations

from broker.replicated.fence import state_of
from dledger.codes import Refusal, ResponseCode
from dledger.errors import DLedgerError
from dledger.remoting.broker_groups import forgotten_ms_of
from store.state.feature_tables import RowReader


class FencedError(DLedgerError):
    """A fenced broker group refuses new messages. Clients treat it as down."""

    definite = True
    retryable = True
    response_code = ResponseCode.SERVICE_NOT_AVAILABLE

    def __init__(self, broker_name: str, cause: str = "forgotten") -> None:
        super().__init__(
            f"broker group {broker_name} was {cause}, so it stores no new messages: send to "
            f"another broker group, or run `dledger broker-group add {broker_name}`"
        )


class RetiredError(FencedError):
    """A retired broker group refuses new messages."""

    refusal = Refusal.RETIRED

    def __init__(self, broker_name: str) -> None:
        super().__init__(broker_name, "retired")


class Fence:
    """The replicated state, and the nameservers' notices that are not yet part of it.

    A notice takes effect at once, so that no send is stored while the leader replicates it.

    Attributes:
        is_fenced: Whether the broker group was forgotten.
        stored: The replicated state.
    """

    def __init__(self, rows: RowReader) -> None:
        self._rows = rows
        self._notices: dict[str, str] = {}  # the tombstones, by address of the nameserver
        self.reload()
        rows.on_replaced(self.reload)

    @property
    def refuses_sends(self) -> bool:
        """Whether the broker group is fenced or retired."""
        return self.is_fenced or self.stored.is_retired

    @property
    def forgotten_ms(self) -> int:
        """When the broker group was forgotten, according to the notices; 0 if unknown."""
        return min(map(forgotten_ms_of, self._notices.values()), default=0)

    def reload(self) -> None:
        """Read the replicated state, which supersedes the notices so far."""
        self._notices.clear()
        self.stored = state_of(self._rows)
        self.is_fenced = self.stored.is_fenced

    def observe(self, nameserver: str, tombstone: str | None) -> None:
        """Record the broker group's tombstone at a nameserver, or that it has none."""
        if tombstone is not None and tombstone != str(self.stored.fence_id):
            self._notices[nameserver] = tombstone
        else:
            self._notices.pop(nameserver, None)
        self.is_fenced = self.stored.is_fenced or bool(self._notices)

    def voids_sends_at(self, index: int) -> bool:
        """Return whether the ids of sends in a log entry are void. State rows have index 0."""
        return self.is_fenced or index < self.stored.index
