"""The Celery application that writes the tasks of a transaction to the outbox.

Every task leaves through `Celery.send_task`, including those of chains, groups and chords, which
do not all pass on a `producer` option. The producer is therefore replaced there.
"""

from __future__ import annotations

import functools
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from dataclasses import dataclass, field
from typing import Any

from celery import Celery, Task
from kombu import Producer
from kombu.common import maybe_declare
from kombu.exceptions import OperationalError

from dledger.celery.options import read_options
from dledger.celery.outbox.blocks import Blocks, Writer
from dledger.celery.outbox.declarations import Declarations
from dledger.celery.outbox.rendering import Publication, render, rendering_channel
from dledger.celery.routing import Names
from dledger.errors import InvalidParameterError, MessageRejectedError
from dledger.message import Message


@dataclass
class PostponingWriter:
    """A writer whose owner makes the declarations later, because they wait for the cluster."""

    write: Writer
    declarations: list[Callable[[], object]] = field(default_factory=list)

    def __call__(self, message: Message, *, deliver_at: float | None) -> None:
        """Add the message."""
        self.write(message, deliver_at=deliver_at)


class _UnpooledProducer(Producer):
    """The producer that a group holds while its rows are inserted. `send_task` does not use it."""


class BaseOutboxCelery(Celery):
    """The part of `OutboxCelery` that does not depend on the database library."""

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self._blocks = Blocks()
        self._declarations = Declarations(self.connection_for_write)

    def without_outbox(self) -> AbstractContextManager[None]:
        """Return a block in which tasks are sent at once, even inside a transaction."""
        return self._writing_with(None)

    def producer_or_acquire(self, producer: Any = None) -> Any:
        """Return a block with a producer. In a transaction, it is not taken from the pool.

        An insert may wait for another transaction, which must then be able to get a producer.
        """
        if producer is None and self._known_writer() is not None:
            return self._unpooled_producer()
        return super().producer_or_acquire(producer)

    def send_task(
        self,
        name: str,
        args: Sequence[Any] | None = None,
        kwargs: Mapping[str, Any] | None = None,
        countdown: float | None = None,
        eta: object = None,
        task_id: str | None = None,
        producer: Any = None,
        connection: Any = None,
        *others: Any,
        **options: Any,
    ) -> Any:
        """Send a task as Celery does, or write it to the outbox if it belongs to a transaction.

        Raises:
            InvalidParameterError: The task is for another broker, or its transaction is unclear.
        """
        task = (name, args, kwargs, countdown, eta, task_id)
        writer = None if self._is_retry(task_id) else self._writer()
        producer = producer or options.pop("publisher", None)
        if isinstance(producer, _UnpooledProducer):
            producer = None
        if writer is None and (connection or self._known_writer() is None):
            return super().send_task(*task, producer, connection, *others, **options)
        with super().producer_or_acquire(producer) as direct:
            if writer is None:
                return super().send_task(*task, direct, None, *others, **options)
            names = self._names_on(connection or direct.connection)
            postponed = writer.declarations if isinstance(writer, PostponingWriter) else None
            producer = _OutboxProducer(self, direct, names, postponed)
            result = super().send_task(*task, producer, None, *others, **options)
        # The insert may wait for a transaction that needs a producer from the same pool.
        for each in producer.rendered:
            try:
                writer(each.message, deliver_at=each.deliver_at)
            except MessageRejectedError as error:
                raise OperationalError(str(error)) from error  # as kombu reports it
        return result

    def _declare_postponed(self, writer: PostponingWriter) -> None:
        """Make the declarations of a writer, with the errors that `send_task` would raise."""
        with self.connection_for_write() as connection, connection._reraise_as_library_errors():
            for declare in writer.declarations:
                declare()

    def _default_writer(self) -> Writer | None:
        """Return the writer that applies outside all blocks."""
        return None

    @contextmanager
    def _writing_with(self, writer: Writer | None) -> Iterator[None]:
        with self._blocks.open(writer):
            yield

    def _writer(self) -> Writer | None:
        block = self._blocks.current
        if block is None:
            return self._default_writer()
        if block.has_ended and block.writer is not None:  # an asyncio task has inherited it
            raise InvalidParameterError(
                "cannot send a task from a context whose outbox block has ended: open a new block, "
                "or use app.without_outbox()"
            )
        return block.writer

    def _known_writer(self) -> Writer | None:
        """Return the writer, or None if there is none or a task would be refused."""
        try:
            return self._writer()
        except InvalidParameterError:
            return None

    @contextmanager
    def _unpooled_producer(self) -> Iterator[Producer]:
        with self.connection_for_write() as connection:  # connects on first use
            yield _UnpooledProducer(connection, auto_declare=False)

    def _is_retry(self, task_id: str | None) -> bool:
        """Return whether the running task is retrying itself.

        That ends with an exception, which would roll back the row while the worker acknowledges.
        """
        running = self.current_worker_task
        return running is not None and task_id is not None and task_id == running.request.id

    def _names_on(self, connection: Any) -> Names:
        """Return the application's topic names, after checking that the relay can serve it."""
        if connection.transport.driver_type != "dledger":
            raise InvalidParameterError(
                f"the outbox cannot send tasks to {connection.as_uri()}: use a dledger:// broker "
                "URL, or app.without_outbox()"
            )
        if _place(connection) != _place(self.producer_pool.connections.connection):
            raise InvalidParameterError(
                f"the outbox sends tasks only to the application's broker, not to "
                f"{connection.as_uri()}: omit connection and producer, or use app.without_outbox()"
            )
        prefix = read_options(connection.transport_options).queue_name_prefix
        return Names(connection.virtual_host or "", prefix)


class _OutboxProducer:
    """The part of `kombu.Producer` that Celery uses to send a task and its `task-sent` event."""

    def __init__(
        self,
        app: BaseOutboxCelery,
        direct: Any,
        names: Names,
        postponed: list[Callable[[], object]] | None,
    ) -> None:
        self.connection = direct.connection
        self.rendered: list[Publication] = []
        self._app = app
        self._direct = direct
        self._names = names
        self._postponed = postponed

    @property
    def channel(self) -> Any:
        """The channel on which the backend `rpc://` declares the calling thread's reply queue."""
        if self._postponed is None:
            return self._direct.channel
        self._postponed.append(functools.partial(self._declare_replies, self._app.backend.binding))
        return rendering_channel(self._names, {})

    def publish(self, body: object, **options: Any) -> None:
        publication = render(self._names, self._app.amqp.queues, body, options)
        entities = options.get("declare") or ()
        declare = functools.partial(self._app._declarations.ensure, publication, entities)
        if self._postponed is None:
            declare()
        else:
            self._postponed.append(declare)
        self.rendered.append(publication)

    def _declare_replies(self, queue: Any) -> None:
        with self._app.producer_pool.acquire(block=True) as producer:
            maybe_declare(queue(producer.channel), retry=True)


def _bypassing_outbox(method: Callable[..., Any]) -> Callable[..., Any]:
    """Make a method of `Task` send at once in an outbox application.

    Celery does not mark all of its sends, and a task's class need not derive from `app.Task`. So
    the method of the base class is wrapped. Other applications are not affected.
    """

    @functools.wraps(method)
    def wrapper(task: Any, *args: Any, **kwargs: Any) -> Any:
        is_sent = isinstance(task.app, BaseOutboxCelery) and not task.request.is_eager
        with task.app.without_outbox() if is_sent else nullcontext():
            return method(task, *args, **kwargs)

    return wrapper


Task.replace = _bypassing_outbox(Task.replace)  # its exception rolls the transaction back
Task.add_to_chord = _bypassing_outbox(Task.add_to_chord)  # the chord counts the task at once


def _place(connection: Any) -> tuple[object, ...]:
    servers = sorted(connection.alt) or (connection.hostname, connection.port)
    prefix = read_options(connection.transport_options).queue_name_prefix
    return servers, connection.virtual_host, prefix
