"""The part of a kombu channel that the transport and the outbox share. No I/O."""

from __future__ import annotations

import sys
from collections.abc import Iterable, Mapping
from typing import Any

from kombu import Queue
from kombu.transport import virtual
from kombu.transport.base import to_rabbitmq_queue_arguments

from dledger.celery.routing import Binding, Destination, Names
from dledger.client.workqueue import PRIORITY_MAX


class RoutingChannel(virtual.Channel):
    """A channel that completes kombu's messages and maps them, and bindings, to topics."""

    supports_fanout = True
    body_encoding = None  # bodies are sent as raw bytes

    def __init__(self, connection: virtual.Transport, names: Names, **kwargs: Any) -> None:
        super().__init__(connection, **kwargs)
        self._names = names

    def route(
        self, message: dict[str, Any], exchange: str, routing_key: str, **kwargs: Any
    ) -> Destination:
        """Add kombu's `delivery_info` to a message and return the topic and tag to send it to."""
        self._inplace_augment_message(message, exchange, routing_key)
        kind = self.typeof(exchange).type if exchange else "direct"
        # Only in this case does the type decide the topic. kombu assumes "direct" if it is unsure.
        if exchange and exchange == routing_key and exchange not in self.state.exchanges:
            kind = _configured_type(self._configured_queues(), exchange)
        return self._names.sent_to(exchange, kind, routing_key or "")

    def prepare_queue_arguments(self, arguments: dict[str, Any], **options: Any) -> dict[str, Any]:
        """Return the queue arguments under their RabbitMQ names."""
        prepared: dict[str, Any] = to_rabbitmq_queue_arguments(arguments, **options)
        return prepared

    def _configured_queues(self) -> Iterable[Queue]:
        """Return the queues of this process's Celery applications, the current one's first.

        A channel does not know its application, and each thread has its own current one.
        """
        if "celery.app.amqp" not in sys.modules:  # kombu can be used without Celery
            return ()
        from celery._state import _get_active_apps, get_current_app

        apps = (get_current_app(), *list(_get_active_apps()))
        return [queue for app in apps if "amqp" in vars(app) for queue in _queues_of(app)]

    def _binding(self, queue: str, exchange: str | None, routing_key: str) -> Binding | None:
        exchange = exchange or "amq.direct"
        return self._names.bound(queue, exchange, self.typeof(exchange).type, routing_key or "")

    def _next_delivery_tag(self) -> str:
        """Return an empty tag: the receiving channel assigns its own."""
        return ""


def _queues_of(app: Any) -> list[Queue]:
    """Return an application's queues. Reading `amqp.queues` first would freeze them."""
    queues = vars(app.amqp).get("queues") or app.amqp.Queues(app.conf.task_queues)
    return list(queues.values())


def _configured_type(queues: Iterable[Queue], exchange: str) -> str:
    """Return the type with which a queue is bound to an exchange, or else "direct"."""
    bound = (each.exchange for queue in queues for each in (queue, *queue.bindings))
    return next((each.type for each in bound if each and each.name == exchange), "direct")


def priority_max_of(arguments: Mapping[str, Any]) -> int:
    """Return the highest priority of a queue with these arguments, or 0 if it has none."""
    return min(int(arguments.get("x-max-priority") or 0), PRIORITY_MAX)
