"""The registration of an application's handlers and schedules. No I/O."""

from __future__ import annotations

import datetime
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any, ClassVar, Final, NamedTuple

from dledger.arguments import checked_methods
from dledger.client.admin.client import AsyncAdmin
from dledger.client.application.handler_settings import HandlerSettings
from dledger.client.config import SimpleConsumerConfig
from dledger.client.consumer.fatal_errors import is_from_signal
from dledger.client.consumer.filters import MATCH_ALL, Sql
from dledger.client.consumer.lite_consumer import AsyncLiteConsumer
from dledger.client.consumer.simple_consumer import AsyncSimpleConsumer
from dledger.client.handler_validation import check_handler, is_async
from dledger.client.hooks import HandleHook
from dledger.client.producer.encoding import delayed, refuse_dedup_id, snapshot
from dledger.client.producer.producer import AsyncProducer
from dledger.client.schedules.runs import CATCH_UP_S, catch_up_ms
from dledger.client.schedules.scheduler import Schedule, Scheduler
from dledger.client.schedules.timetables import Cron, Interval
from dledger.client.typed_handlers import with_strict_decoding
from dledger.clock import Clock, SystemClock
from dledger.errors import ConfigError, LocalProtocolError
from dledger.message import Message, ReceivedMessage, validate_topic
from dledger.message.payloads import encode_body
from dledger.runtime.lifecycle import AsyncLifetime, Lifetime
from dledger.tls.config import TlsConfig

EXIT_GRACE_S: Final = 1.0  # for handlers to exit after the drain timeout
_UNUSED_ADDRESS: Final = "127.0.0.1:9876"  # for a consumer that only validates its arguments

type AnyHandler = Callable[[Any], object] | Callable[[Any, ReceivedMessage], object]


class ConsumerRun[C](NamedTuple):
    """A consumer, and the call that runs its handler."""

    consumer: C
    run: Callable[[], Any]


class Registration(NamedTuple):
    """A decorated handler, which takes messages, and the arguments of its consumer."""

    handler: Callable[[ReceivedMessage], Any]
    is_async: bool
    concurrency: int
    is_lite: bool
    arguments: dict[str, Any]


def check_offers_batches(consumer: object) -> None:
    """Raise `LocalProtocolError` for a consumer without `run_batches`."""
    if not hasattr(consumer, "run_batches"):
        name = type(consumer).__name__
        raise LocalProtocolError(f"{name} has no batch handlers: use consume() or a push consumer")


@checked_methods
class ApplicationBase:
    """The base of both application classes."""

    _awaits: ClassVar[bool]

    def __init__(
        self,
        *,
        nameserver: str | Sequence[str] | None = None,
        tls: TlsConfig | bool | None = None,
        access_key: str | None = None,
        secret_key: str | None = None,
        clock: Clock | None = None,
    ) -> None:
        """Create an application without connecting or reading the environment.

        Args:
            nameserver, tls, access_key, secret_key, clock: As for `AsyncProducer`. They apply to
                `handler`, `schedule`, `producer` and `admin`, not to the clients that you create.
        """
        self._clock = clock or SystemClock()
        self._connection: dict[str, Any] = {
            "nameserver": nameserver,
            "tls": tls,
            "access_key": access_key,
            "secret_key": secret_key,
            "clock": clock,
        }
        self._used: list[Any] = []
        self._added: list[ConsumerRun[Any]] = []
        self._handlers: dict[tuple[str, str], Registration] = {}  # by group and topic
        self._schedules: dict[str, Schedule] = {}
        self._kept_topics: dict[str, None] = {}
        self._retry_limits: dict[str, int] = {}
        self._is_running = self._is_stopping = False
        self._errors: list[BaseException] = []

    def __repr__(self) -> str:
        consumers = [work.consumer for work in self._added]
        names = [*map("/".join, self._handlers), *self._schedules]
        return f"<{type(self).__name__} {[*names, *consumers]} {self._used}>"

    @property
    def is_empty(self) -> bool:
        """Whether no handler, schedule or client is registered."""
        return not (self._handlers or self._schedules or self._added or self._used)

    @property
    def is_healthy(self) -> bool:
        """Whether it is running, and no consumer has ended with an error. Outages do not count."""
        return self._is_running and not (self._is_stopping or self._errors)

    def handler[H: AnyHandler](
        self,
        topic: str,
        *,
        group: str,
        concurrency: int = 1,
        retry_max: int | None = None,
        expression: str | Sql = MATCH_ALL,
        lite_topics: Sequence[str] | str | None = None,
        keep_until_consumed: bool = True,
        hooks: Sequence[HandleHook] = (),
        config: SimpleConsumerConfig | None = None,
    ) -> Callable[[H], H]:
        """Return a decorator that registers the handler of a topic's jobs, and leaves it unchanged.

        The handler takes a `ReceivedMessage` or a decoded value, and is run by a simple consumer;
        see `AsyncSimpleConsumer.run`. A new group starts at the oldest message. A plain function
        runs in a thread. `sys.exit` fails only the job. Django's database connections are
        renewed as they are for a request.

        Args:
            topic: The topic to consume.
            group: The consumer group. Its workers share the jobs, and each group gets every job.
            concurrency: The number of jobs that this process runs at once.
            retry_max: Sets the group's number of retries before a dead letter; -1 for no limit.
            expression: The filter: `*`, tags joined by `||`, or an `Sql` object.
            lite_topics: Consume these lite topics, or all with `"*"`, each in order.
            keep_until_consumed: Mark the topic as kept until consumed, unless it has a retention
                setting of its own. If false, the topic is left as it is.
            hooks, config: As for `AsyncSimpleConsumer`.

        Raises:
            ConfigError, InvalidParameterError: An argument is invalid, or the group already has a
                handler for the topic or another retry limit.
            LocalProtocolError: The handler is unusable, or the application is running.
        """
        arguments: dict[str, Any] = {"group": group, "hooks": hooks, "config": config}
        if not (is_lite := lite_topics is not None):
            arguments["subscriptions"] = {topic: expression}
        elif expression == MATCH_ALL:
            arguments |= {"topic": topic, "lite_topics": lite_topics}
        else:
            raise ConfigError("expression", expression, "cannot be combined with lite_topics")
        validator = AsyncLiteConsumer if is_lite else AsyncSimpleConsumer
        validator(**arguments, nameserver=_UNUSED_ADDRESS, tls=False)
        if concurrency < 1:
            raise ConfigError("concurrency", concurrency, "must be at least 1")
        if retry_max is not None and retry_max < -1:
            raise ConfigError("retry_max", retry_max, "must be at least 0, or -1 for no limit")

        def register(handler: H) -> H:
            self._check_not_running()
            check_handler(handler, "the handler", awaits=self._awaits)
            decoding = _without_exit(with_strict_decoding(handler), is_async=is_async(handler))
            if (group, topic) in self._handlers:
                rule = f"already has a handler for topic {topic}: give each handler its own group"
                raise ConfigError("group", group, rule)
            if (
                retry_max is not None
                and self._retry_limits.setdefault(group, retry_max) != retry_max
            ):
                raise ConfigError("retry_max", retry_max, f"differs within group {group}")
            if keep_until_consumed:
                self._kept_topics[topic] = None
            found = Registration(decoding, is_async(handler), concurrency, is_lite, arguments)
            self._handlers[group, topic] = found
            return handler

        return register

    def schedule(
        self,
        name: str,
        message: Message,
        *,
        cron: str | None = None,
        timezone: str | datetime.tzinfo | None = None,
        every: float | datetime.timedelta | None = None,
        catch_up_s: float = CATCH_UP_S,
    ) -> None:
        """Send a message at recurring times while the application runs.

        Any number of processes can run a schedule: the broker stores each run once. The message
        gets the property `due_at`, which holds its due time in ISO 8601.

        Args:
            name: Identifies the schedule, and must be the same in all processes.
            message: The message to send.
            cron: A cron expression with five fields, or six with the seconds first.
            timezone: The time zone of `cron`, by default UTC. A time that summer time skips is due
                after the change. A repeated one is due once, unless `cron` matches every hour.
            every: A period instead of `cron`. It counts from the epoch, so 3600 means on the hour.
            catch_up_s: At the start, send the latest run if it was due within this time, at most
                12 hours. A new schedule does so too.

        Raises:
            ConfigError, InvalidParameterError, MessageRejectedError: An argument is invalid.
            LocalProtocolError: The application is running.
        """
        self._check_not_running()
        if not name or name in self._schedules:
            raise ConfigError("name", name, "must be a name that no other schedule has")
        if cron is not None and every is None:
            timetable: Cron | Interval = Cron(cron, "UTC" if timezone is None else timezone)
        elif every is not None and cron is None and timezone is None:
            timetable = Interval(every)
        else:
            raise ConfigError("every", every, "pass either every, or cron with its timezone")
        catch_up_ms(catch_up_s)
        validate_topic(message.topic)
        encode_body(message.body)
        refuse_dedup_id(delayed(message, None, 0), "scheduled")
        self._schedules[name] = Schedule(name, snapshot(message), timetable, catch_up_s)

    def _register_client[C](self, client: C) -> C:
        """Return a client if this application can run it, or raise `LocalProtocolError`."""
        self._check_not_running()
        name = f"{type(self).__name__} cannot run {type(client).__name__}"
        if not (hasattr(client, "start") and hasattr(client, "close")):
            raise LocalProtocolError(f"{name}: pass an object with `start` and `close`")
        if isinstance(client, Lifetime) if self._awaits else is_async(client.start):
            kinds = "asyncio clients, and " if self._awaits else "blocking clients, and Async"
            raise LocalProtocolError(f"{name}: it takes {kinds}Application takes the others")
        return client

    def _check_not_running(self) -> None:
        if self._is_running:
            raise LocalProtocolError(
                "the application is running: start it once, after all handlers are registered"
            )

    def _background_clients(self) -> list[AsyncLifetime]:
        """Return new clients for the background work."""
        services: list[AsyncLifetime] = []
        if self._kept_topics or self._retry_limits:
            admin = AsyncAdmin(**self._connection)
            services.append(HandlerSettings(self._kept_topics, self._retry_limits, admin))
        if self._schedules:
            producer = AsyncProducer("scheduler", **self._connection)
            services.append(Scheduler([*self._schedules.values()], producer, self._clock))
        return services


def _without_exit(
    handler: Callable[[ReceivedMessage], Any], *, is_async: bool
) -> Callable[[ReceivedMessage], Any]:
    """Keep a job, such as one that calls `argparse`, from ending the process of a web server."""

    async def await_call(message: ReceivedMessage) -> object:
        with _exit_as_error():
            return await handler(message)

    return await_call if is_async else _exit_as_error()(handler)


@contextmanager
def _exit_as_error() -> Iterator[None]:
    try:
        yield
    except SystemExit as error:
        if is_from_signal(error):
            raise
        raise RuntimeError(f"the handler called sys.exit({error.code!r})") from error
