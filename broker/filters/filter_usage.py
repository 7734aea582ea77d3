"""Which clients have recently used the filters of one consumer group for one topic. No I/O."""

from __future__ import annotations

import math
from dataclasses import dataclass, field
from typing import Final

from broker.filters.group_filter import Filter

IN_USE_S: Final = 90.0  # three heartbeat intervals
USERS_MAX: Final = 4096  # of one filter; further ones count as unknown


@dataclass(slots=True)
class _Use:
    last_s: float
    users: dict[str, float] = field(default_factory=dict)  # the time of each one's last request


class FilterUsage:
    """A filter is in use for `IN_USE_S` after a request, unless its sender has left or changed it.

    Users are client IDs. The empty one stands for all unknown clients, and never leaves.

    Attributes:
        pending: Filters that are in use but not recorded, because their users may yet be refused.
        held_s: When a pull last stopped at a message that only the group's filter accepts.
    """

    def __init__(self) -> None:
        self._uses: dict[Filter, _Use] = {}
        self.pending: list[Filter] = []
        self.held_s = -math.inf

    def __contains__(self, filter_: Filter) -> bool:
        return filter_ in self._uses

    def use(self, filter_: Filter, user: str, now_s: float) -> bool:
        """Note a request. Return whether it is the first of a known client with this filter."""
        if (use := self._uses.get(filter_)) is None:
            use = self._uses[filter_] = _Use(now_s)
        if len(use.users) >= USERS_MAX and user not in use.users:
            user = ""
        if is_first := bool(user) and user not in use.users:
            self.leave(user, now_s)
        use.last_s = use.users[user] = now_s
        return is_first

    def filter_of(self, user: str) -> Filter | None:
        """Return the filter of a known client's latest request."""
        return next((filter_ for filter_, use in self._uses.items() if user in use.users), None)

    def leave(self, user: str, now_s: float) -> None:
        """Note that a known client has unregistered."""
        for filter_, use in self._uses.items():
            if use.users.pop(user, None) is not None:
                use.last_s = now_s
                if not use.users and filter_ in self.pending:
                    self.pending.remove(filter_)

    def in_use(self, now_s: float, *, but_for: str = "") -> list[Filter]:
        """Return the filters that are in use, disregarding one known client."""
        return [
            filter_
            for filter_, use in self._uses.items()
            if any(
                now_s - at_s < IN_USE_S and not (user and user == but_for)
                for user, at_s in use.users.items()
            )
        ]

    def expire(self, now_s: float) -> list[Filter]:
        """Forget old requests. Return the filters that were in use in the last `IN_USE_S`."""
        self._uses = {f: use for f, use in self._uses.items() if now_s - use.last_s < IN_USE_S}
        for use in self._uses.values():
            use.users = {user: at_s for user, at_s in use.users.items() if now_s - at_s < IN_USE_S}
        self.pending = [each for each in self.pending if each in self._uses]
        return [*self._uses]
