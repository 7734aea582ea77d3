"""Who has logged in. Kept in memory alone: a restart of the console ends all sessions. Pure."""

from __future__ import annotations

import hmac
import secrets
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from cli.web.cluster_poller import Viewer

IDLE_S: Final = 8 * 3600.0
SESSIONS_MAX: Final = 1000
DONE_MAX: Final = 200


@dataclass(kw_only=True)
class Session:
    """A browser that may look.

    Attributes:
        id: In its cookie; nobody can guess it.
        token: In each form, so that no other site can send one.
        viewer: Asks the cluster in the user's name.
        done: Actions that were sent off, by the number of their form: none is done twice.
        said: What its last action did, for the next page to say.
        used_s: When a person last did something, by the monotonic clock.
    """

    id: str = field(default_factory=lambda: secrets.token_urlsafe(32), repr=False)
    token: str = field(default_factory=lambda: secrets.token_urlsafe(32), repr=False)
    viewer: Viewer
    done: deque[str] = field(default_factory=lambda: deque(maxlen=DONE_MAX))
    said: str = ""
    used_s: float = 0.0

    def is_token(self, text: str) -> bool:
        """Whether a form came from one of this session's pages."""
        return hmac.compare_digest(self.token.encode(), text.encode())


class Sessions:
    """All sessions. The one that was idle for longest goes when there are too many."""

    def __init__(self, monotonic: Callable[[], float], *, idle_s: float = IDLE_S) -> None:
        self._monotonic = monotonic
        self._idle_s = idle_s
        self._sessions: dict[str, Session] = {}

    def __len__(self) -> int:
        return len(self._sessions)

    def open(self, viewer: Viewer) -> Session:
        """Returns a new session."""
        self._expire()
        while len(self._sessions) >= SESSIONS_MAX:
            del self._sessions[min(self._sessions, key=lambda name: self._sessions[name].used_s)]
        session = Session(viewer=viewer, used_s=self._monotonic())
        self._sessions[session.id] = session
        return session

    def find(self, session_id: str, *, is_person: bool = True) -> Session | None:
        """Returns a session that has not ended.

        Args:
            session_id: From a cookie.
            is_person: Somebody did something; pages that refresh themselves keep nobody logged in.
        """
        self._expire()
        session = self._sessions.get(session_id)
        if session is not None and is_person:
            session.used_s = self._monotonic()
        return session

    def end(self, session: Session) -> None:
        """Logs out."""
        self._sessions.pop(session.id, None)

    def end_all(self, viewer: Viewer) -> None:
        """Ends every session of a viewer."""
        self._sessions = {
            key: each for key, each in self._sessions.items() if each.viewer is not viewer
        }

    def viewers(self) -> set[Viewer]:
        """Returns whose questions are still wanted."""
        self._expire()
        return {session.viewer for session in self._sessions.values()}

    def _expire(self) -> None:
        limit = self._monotonic() - self._idle_s
        for name in [name for name, each in self._sessions.items() if each.used_s < limit]:
            del self._sessions[name]
