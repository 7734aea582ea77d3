"""The message that the transport would send for a call of `Producer.publish`. No I/O."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any, NamedTuple

import kombu
from amqp.protocol import queue_declare_ok_t
from kombu.transport import virtual

from dledger.celery.payload import to_message
from dledger.celery.routing import Destination, Names
from dledger.celery.routing_channel import RoutingChannel, priority_max_of
from dledger.message import Message, Property


class Publication(NamedTuple):
    """A message and its requirements.

    Attributes:
        deliver_at: The delivery time, or `None` if the message is due now.
        needs_binding: Whether it reaches its queue only through a binding that it declares.
    """

    message: Message
    deliver_at: float | None
    destination: Destination
    needs_binding: bool


def render(
    names: Names, queues: Mapping[str, kombu.Queue], body: object, options: Mapping[str, Any]
) -> Publication:
    """Let kombu publish to a channel that returns the message instead of sending it.

    `queues` are those of the Celery application, which state the types of its exchanges.

    Raises:
        EncodeError: The body cannot be serialized.
        MessageRejectedError: The task's ETA is invalid.
    """
    producer = kombu.Producer(rendering_channel(names, queues), auto_declare=False)
    publication: Publication = producer.publish(body, **{**options, "retry": False})
    return publication


def rendering_channel(names: Names, queues: Mapping[str, kombu.Queue]) -> RoutingChannel:
    """Return a channel that declares and sends nothing."""
    return _RenderingChannel(virtual.Transport(kombu.Connection(transport="memory")), names, queues)


class _RenderingChannel(RoutingChannel):
    """A channel for one message, which notes the declarations that precede it."""

    def __init__(
        self, connection: virtual.Transport, names: Names, queues: Mapping[str, kombu.Queue]
    ) -> None:
        super().__init__(connection, names)
        self._queues = queues
        self._with_priorities: set[str] = set()
        self._bound: set[str] = set()

    def _configured_queues(self) -> Iterable[kombu.Queue]:
        return list(self._queues.values())

    def queue_declare(self, queue: str = "", **kwargs: Any) -> Any:
        if priority_max_of(kwargs.get("arguments") or {}):
            self._with_priorities.add(self._names.queue(queue))
        return queue_declare_ok_t(queue, 0, 0)

    def queue_bind(
        self, queue: str, exchange: str | None = None, routing_key: str = "", **kwargs: Any
    ) -> None:
        if (binding := self._binding(queue, exchange, routing_key)) is not None:
            self._bound.add(binding.destination.topic)

    def basic_publish(
        self, payload: dict[str, Any], exchange: str, routing_key: str, **kwargs: Any
    ) -> Publication:
        destination = self.route(payload, exchange, routing_key)
        message, deliver_at = to_message(payload, destination)
        if message.topic in self._with_priorities:
            message.properties.setdefault(Property.PRIORITY, "0")
        return Publication(message, deliver_at, destination, message.topic in self._bound)
