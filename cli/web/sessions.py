"""Login sessions. They are kept in memory, so restarting the console ends them. No I/O."""

from __future__ import annotations

import hmac
import secrets
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Final, NamedTuple

if TYPE_CHECKING:
    from cli.web.cluster_poller import ClusterPoller

IDLE_S: Final = 8 * 3600.0
SESSIONS_MAX: Final = 1000
PREVIEWS_MAX: Final = 200


class Previewed(NamedTuple):
    """What a user was shown before confirming an action.

    Attributes:
        request: A hash of the action's name and values.
        basis, pinned: As in `Preview`.
    """

    request: bytes
    basis: Sequence[str]
    pinned: Mapping[str, str]


@dataclass(kw_only=True)
class Session:
    """A browser session.

    Attributes:
        id: The unguessable value of the session cookie.
        token: The CSRF token that every form includes.
        viewer: The user's connection to the cluster.
        previews: The previews that can still be confirmed, each once, by form id.
        flash: The last action's result message, shown on the next page.
        used_s: Monotonic time of the last user activity.
    """

    id: str = field(default_factory=lambda: secrets.token_urlsafe(32), repr=False)
    token: str = field(default_factory=lambda: secrets.token_urlsafe(32), repr=False)
    viewer: ClusterPoller
    previews: dict[str, Previewed] = field(default_factory=dict, repr=False)
    flash: str = ""
    used_s: float = 0.0

    def remember(self, previewed: Previewed) -> str:
        """Store a preview, and return the id of its form."""
        if len(self.previews) >= PREVIEWS_MAX:
            del self.previews[next(iter(self.previews))]
        form_id = secrets.token_urlsafe(12)
        self.previews[form_id] = previewed
        return form_id

    def is_token(self, text: str) -> bool:
        """Return whether `text` is this session's CSRF token."""
        return hmac.compare_digest(self.token.encode(), text.encode())


class Sessions:
    """The session store. Evicts the least recently used session when it is full."""

    def __init__(self, monotonic: Callable[[], float], *, idle_s: float = IDLE_S) -> None:
        self._monotonic = monotonic
        self._idle_s = idle_s
        self._sessions: dict[str, Session] = {}

    def __len__(self) -> int:
        return len(self._sessions)

    def open(self, viewer: ClusterPoller) -> Session:
        """Create a session."""
        self._expire()
        while len(self._sessions) >= SESSIONS_MAX:
            del self._sessions[min(self._sessions, key=lambda name: self._sessions[name].used_s)]
        session = Session(viewer=viewer, used_s=self._monotonic())
        self._sessions[session.id] = session
        return session

    def find(self, session_id: str, *, is_user_activity: bool = True) -> Session | None:
        """Return an unexpired session, or None.

        Args:
            session_id: The cookie's value.
            is_user_activity: Reset the idle timer. False for automatic page refreshes.
        """
        self._expire()
        session = self._sessions.get(session_id)
        if session is not None and is_user_activity:
            session.used_s = self._monotonic()
        return session

    def end(self, session: Session) -> None:
        """End a session."""
        self._sessions.pop(session.id, None)

    def end_all(self, viewer: ClusterPoller) -> None:
        """End all sessions that use `viewer`."""
        self._sessions = {
            key: each for key, each in self._sessions.items() if each.viewer is not viewer
        }

    def viewers(self) -> set[ClusterPoller]:
        """Return the user connections that still have a session."""
        self._expire()
        return {session.viewer for session in self._sessions.values()}

    def _expire(self) -> None:
        limit = self._monotonic() - self._idle_s
        for name in [name for name, each in self._sessions.items() if each.used_s < limit]:
            del self._sessions[name]
