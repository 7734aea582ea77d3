"""The declaration of the queues, exchanges and bindings of tasks that go through the outbox.

A relay only sends, so the application declares them, once per process. It can do without while the
cluster is down: the relay's send creates a missing topic or waits for it, and workers declare their
queues. Only a missing binding would lose the task. A queue that the relay creates has only the
priorities 0 to 3 until a worker declares it.
"""

from __future__ import annotations

import contextlib
import logging
import time
from collections.abc import Callable, Sequence
from typing import Any, Final

from kombu.common import maybe_declare
from kombu.exceptions import OperationalError

from dledger.celery import follow_ups
from dledger.celery.outbox.rendering import Publication
from dledger.celery.routing import Destination
from dledger.errors import ClientError, ReplicationError, RequestError

logger = logging.getLogger(__name__)

_OPTIONAL_CONNECT_S: Final = 1.0  # a database transaction waits meanwhile
_PAUSE_S: Final = 30.0  # after a failure, optional declarations are left out for this long


class Declarations:
    """The declarations that one application has made. Threads may repeat each other's.

    Args:
        connect: The application's `connection_for_write`.
    """

    def __init__(self, connect: Callable[..., Any]) -> None:
        self._connect = connect
        self._made: set[tuple[object, ...]] = set()
        self._paused_until_s = 0.0

    def ensure(self, publication: Publication, entities: Sequence[object]) -> None:
        """Declare the kombu entities of a message, and create the topic of its exchange.

        Raises:
            OperationalError: The cluster is unreachable, and the message needs a binding.
            RequestError: A broker refuses a declaration.
        """
        topic, is_needed = publication.destination.topic, publication.needs_binding
        key = (topic, *entities)
        if key in self._made or (not is_needed and time.monotonic() < self._paused_until_s):
            return
        try:
            with contextlib.nullcontext() if is_needed else follow_ups.optional_steps():
                self._declare(publication.destination, entities, is_needed=is_needed)
        except RequestError:
            raise
        except (ClientError, ReplicationError, OSError) as error:
            if is_needed:
                raise OperationalError(
                    f"cannot bind the task's queue to the exchange in topic {topic}, so the task "
                    f"could be lost: {error}; try again when the cluster is reachable"
                ) from error
            self._paused_until_s = time.monotonic() + _PAUSE_S
            text = "cannot declare a queue, the task still goes to the outbox: topic=%s error=%s"
            logger.warning(text, topic, error)
        else:
            self._made.add(key)

    def _declare(
        self, destination: Destination, entities: Sequence[object], *, is_needed: bool
    ) -> None:
        timeout_s = None if is_needed else _OPTIONAL_CONNECT_S
        with self._connect(connect_timeout=timeout_s) as connection:
            connection.connect()  # once; `default_channel` alone would keep trying
            channel = connection.default_channel
            for entity in entities:
                maybe_declare(entity, channel)
            if destination.is_shared:
                client = channel.cluster_client
                client.run(client.queues.ensure_topic(destination.topic, is_ordered=True))
