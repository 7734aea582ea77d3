"""Detection of the topics to which the leader appends tasks, whatever path they take. No I/O."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from broker.replicated.messages_command import decode_messages
from dledger.codes import TASK_PROPERTY
from dledger.message import get_property, stored_properties
from store.state.keys import UNIT

_NAME: Final = TASK_PROPERTY.encode()


class TaskArrivals:
    """Observer of MESSAGES commands; see `broker.topics.task_queues`.

    Attributes:
        topic_ids: The topics that have received a message with `TASK_PROPERTY`.
    """

    def __init__(self) -> None:
        self.topic_ids: set[int] = set()

    def observe(self, command: bytearray, body_offset: int, topic_ids: Iterable[int]) -> None:
        """Record the topics with tasks in a command that has messages for `topic_ids`.

        Cost: one search through the command, unless it has a task and a topic without any.
        """
        # For a short pattern in a long text, `rfind` takes a third of the time of `in`.
        if self.topic_ids.issuperset(topic_ids) or command.rfind(_NAME) < 0:
            return
        body = bytes(command)
        for run in decode_messages(body).runs:
            if run.topic_id not in self.topic_ids and any(
                _is_task(body[at - body_offset : at - body_offset + size_bytes])
                for at, size_bytes, _ in UNIT.iter_unpack(run.units)
            ):
                self.topic_ids.add(run.topic_id)


def _is_task(stored: bytes) -> bool:
    return _NAME in stored and get_property(stored_properties(stored), _NAME) is not None
