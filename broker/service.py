"""The base class of the broker's services."""

from __future__ import annotations

from broker.replicated.applied_effects import AppliedEffects


class Service:
    """A part of the broker that reacts to events. Implements `RaftListener`.

    A subclass overrides the events that concern it. The broker calls them on the event loop, for
    each member of `Services.listeners` in turn.
    """

    def on_serving(self, term: int) -> None:
        """Handle this replica becoming a leader that has applied all earlier terms' entries."""

    def on_stopped_serving(self) -> None:
        """Handle this replica losing its leadership. Called only after `on_serving`."""

    def on_leader_changed(self, leader_id: str | None, term: int) -> None:
        """Handle a change of the known leader. `leader_id` is None if there is no leader."""

    def on_applied(self, effects: AppliedEffects) -> None:
        """Handle applied log entries. Proposing is not allowed during this call."""

    def on_state_replaced(self) -> None:
        """Handle a snapshot replacing the whole state. It comes without `on_applied`."""

    def on_access_changed(self) -> None:
        """Handle a possible change of users or permissions. Not called without access control."""

    def on_connection_lost(self, connection_id: int) -> None:
        """Handle the end of a client's connection."""

    def close(self) -> None:
        """Stop timers and answer waiting requests, because the broker is stopping."""
