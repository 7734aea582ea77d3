"""Warnings about options that cannot take effect where an application uses them.

Earlier releases accepted these options silently, so raising an error would break running programs.
"""

from __future__ import annotations

import logging
from collections.abc import Sequence

from dledger.client.cluster.routes import TopicRoute
from dledger.message import ReceivedMessage
from dledger.message.delivery_state import Phase
from dledger.model import ConsumeFrom

logger = logging.getLogger(__name__)


class IgnoredOptions:
    """The warnings of one client. Each is logged once."""

    def __init__(self, group: str = "") -> None:
        self._group = group
        self._logged: set[tuple[str, str]] = set()

    def warn(self, option: str, reason: str, topic: str = "") -> None:
        """Log that an option has no effect. `reason` is a fixed text that includes the remedy."""
        if (option, reason) not in self._logged:
            self._logged.add((option, reason))
            logger.warning(
                "option has no effect: option=%s group=%s%s reason=%s",
                option,
                self._group,
                topic and f" topic={topic}",
                reason,
            )

    def check_timestamp(self, consume_from: ConsumeFrom | None, timestamp_ms: int) -> None:
        """Warn if a start time is set but not selected."""
        if timestamp_ms and consume_from is not ConsumeFrom.TIMESTAMP:
            self.warn("consume_timestamp_ms", "it needs consume_from=ConsumeFrom.TIMESTAMP")

    def check_pulled(self, route: TopicRoute | None) -> None:
        """Warn if a consumer that pulls reads a topic with priorities."""
        if route is not None and route.has_priorities:
            reason = "push and pull consumers read all priorities in turn; use a SimpleConsumer"
            self.warn("priority", reason, route.topic)


class NackWatch:
    """A check for `ReceivedMessage.nack` in consumers that cannot act on it.

    Only the most recently returned messages are kept for the check.
    """

    def __init__(self, ignored: IgnoredOptions, remedy: str) -> None:
        self._ignored = ignored
        self._reason = (
            f"only handlers, iterators, poll() and `with message:` act on message.nack(); {remedy}"
        )
        self._messages: Sequence[ReceivedMessage] = ()

    def watch(self, messages: Sequence[ReceivedMessage] = ()) -> None:
        """Warn if a watched message was rejected, then watch `messages` instead, if any."""
        for message in self._messages:
            state = message.delivery_state
            if message.rejection is not None and (state is None or state.phase is Phase.RECEIVED):
                self._ignored.warn("nack", self._reason, message.topic)
        if messages:
            self._messages = tuple(messages)
