"""On-demand creation of topics and consumer groups through Raft.

Many requests can need the same missing topic or group before its creation is applied. They all
share one proposal.
"""

from __future__ import annotations

import contextlib
import logging
from collections.abc import Callable, Iterable, Mapping, Set

from msgspec.structs import replace

from broker import system_topics as names
from broker.append.write_gate import WriteGate
from broker.capacity.team_usage import TeamUsage
from broker.config import BrokerConfig
from broker.interfaces import RaftView
from broker.replicated import commands
from broker.replicated.topic_generations import generation_of
from broker.tasks import await_callback
from broker.topics.initial_offsets import encode_initial_offsets, new_queues
from dledger.codes import DEAD_LETTER_PREFIX, RETRY_PREFIX, Permission, ResponseCode
from dledger.errors import (
    DLedgerError,
    FlowControlError,
    GroupNotFoundError,
    InvariantError,
    RequestError,
)
from dledger.message import validate_group
from dledger.model import GroupConfig, TopicConfig
from dledger.teams import Quota
from store.state.state_store import StateStore

logger = logging.getLogger(__name__)

type Created[T] = Callable[[T | None, DLedgerError | None], None]


class NotCreatedYetError(RequestError):
    """A required topic or consumer group was not created in time. Nothing took effect."""

    retryable = True
    response_code = ResponseCode.SERVICE_NOT_AVAILABLE


def check_capacity(name: str, limit: int, known: Mapping[str, object], wanted: Set[str]) -> None:
    """Check that adding the `wanted` names to the `known` ones stays within `limit`.

    Raises:
        FlowControlError: The limit would be exceeded. `name` is the setting to report.
    """
    new = wanted - known.keys()
    if new and len(known) + len(new) > limit:
        raise FlowControlError(
            f"limits.{name} = {limit} is reached: delete unused ones or raise the limit"
        )


def definite_failure(error: DLedgerError | None, what: str) -> DLedgerError:
    """Return the error for a request whose topic or consumer group could not be created.

    The error says that the request had no effect, even if the outcome of the creation is unknown.
    """
    if error is not None and error.definite:
        return error
    return NotCreatedYetError(f"{what} is not created yet: {error}; try again")


async def await_created[T: (TopicConfig, GroupConfig)](
    ensure: Callable[[Created[T]], None], what: str
) -> T:
    """Wait for `ensure_topic` or `ensure_group`. Raise its error as `definite_failure`."""
    outcome: tuple[T | None, DLedgerError | None] = await await_callback(
        lambda done: ensure(lambda config, error: done((config, error)))
    )
    config, error = outcome
    if config is None:
        raise definite_failure(error, what)
    return config


class _Creations[T: (TopicConfig, GroupConfig)]:
    """The creations in flight, by name, with their callbacks."""

    def __init__(self, team_usage: TeamUsage, quota: Quota) -> None:
        self._team_usage = team_usage
        self._quota = quota
        self.waiting: dict[str, list[Created[T]]] = {}

    def join(self, name: str, callback: Created[T]) -> bool:
        """Add a callback. Return True if it is the first, so the caller must propose."""
        waiting = self.waiting.get(name)
        if waiting is not None:
            waiting.append(callback)
            return False
        self.waiting[name] = [callback]
        self._team_usage.begin_creation(self._quota, name)
        return True

    def finish(self, name: str, made: T | None, error: DLedgerError | None) -> None:
        """Call and remove all callbacks for a name."""
        if name in self.waiting:
            self._team_usage.end_creation(self._quota, name)
        for callback in self.waiting.pop(name, ()):
            callback(made, error)


class AutoCreator:
    """Creator of topics and consumer groups on demand."""

    def __init__(
        self,
        config: Callable[[], BrokerConfig],
        store: StateStore,
        raft: RaftView,
        gate: WriteGate,
        team_usage: TeamUsage,
        awaited_groups: Callable[[str], set[str]],
    ) -> None:
        """`config` returns the current settings, which can change at run time."""
        self._read_config = config
        self._store = store
        self._raft = raft
        self._gate = gate
        self._team_usage = team_usage
        self._awaited_groups = awaited_groups
        self._topics: _Creations[TopicConfig] = _Creations(team_usage, Quota.TOPICS)
        self._groups: _Creations[GroupConfig] = _Creations(team_usage, Quota.GROUPS)

    @property
    def _config(self) -> BrokerConfig:
        return self._read_config()

    def system_topics(self) -> list[TopicConfig]:
        """Return the topics that every broker group has."""
        config = self._config
        return names.system_topics(
            cluster_name=config.cluster_name,
            broker_name=config.broker_name,
            template_queue_count=config.default_queue_count,
            auto_create=config.auto_create_topics,
        )

    def template(self, name: str) -> TopicConfig | None:
        """Return the named topic if automatically created topics may inherit its settings.

        Return None if it does not exist, lacks the INHERIT permission, or automatic creation is
        off.
        """
        if not self._config.auto_create_topics:
            return None
        topic = self._store.topic(name)
        if topic is None:
            # The first leader has not created the system topics yet.
            topic = next((t for t in self.system_topics() if t.name == name), None)
        if topic is None or not topic.permission & Permission.INHERIT:
            return None
        return topic

    def ensure_topic(
        self, config: TopicConfig, callback: Created[TopicConfig], groups: Iterable[str] = ()
    ) -> None:
        """Create a topic unless it exists, and pass its stored configuration to `callback`.

        `groups` are its consumer groups in other broker groups, which get initial offsets.

        Raises:
            DLedgerError: The creation was refused immediately. `callback` is not called.

        Durability: the topic is committed and applied here before a successful callback.
        """
        existing = self._store.topic(config.name)
        if existing is not None:
            callback(existing, None)
            return
        self._gate.check()
        check_capacity(
            "topics_max", self._config.limits.topics_max, self._store.topics, {config.name}
        )
        if config.name.startswith(DEAD_LETTER_PREFIX):  # no send restores its settings
            former = generation_of(self._store.rows, config.name).settings or config
            config = replace(config, attributes={**config.attributes, **former.attributes})
        if self._topics.join(config.name, callback):
            command = commands.encode_put_topic(config, only_create=True)
            self._propose(command, config.name, self._topics, TopicConfig)
            self._commit_initial_offsets(config, groups)

    def is_creating(self, topic: str) -> bool:
        """Return whether the creation of a topic has been proposed and is not applied yet."""
        return topic in self._topics.waiting

    def group_refusal(self, name: str) -> DLedgerError | None:
        """Return why a missing consumer group may not be created on first use, or None."""
        if name in self._store.groups or names.is_system_group(name):
            return None
        if not self._config.auto_create_groups:
            return GroupNotFoundError(
                f"subscription group [{name}] does not exist, and auto_create_groups is off"
            )
        return self._team_usage.creation_refusal(Quota.GROUPS, [name])

    def check_group(self, name: str) -> None:
        """Raise the error of `group_refusal`, if any."""
        if refusal := self.group_refusal(name):
            raise refusal

    def ensure_group(self, name: str, callback: Created[GroupConfig]) -> None:
        """Create a consumer group unless it exists, and pass its configuration to `callback`.

        Raises:
            DLedgerError: The creation was refused immediately. `callback` is not called.

        Durability: as for `ensure_topic`.
        """
        existing = self._store.group(name)
        if existing is not None:
            callback(existing, None)
            return
        validate_group(name)
        self.check_group(name)
        self._gate.check()
        check_capacity("groups_max", self._config.limits.groups_max, self._store.groups, {name})
        if self._groups.join(name, callback):
            command = commands.encode_put_group(GroupConfig(name=name), only_create=True)
            self._propose(command, name, self._groups, GroupConfig)

    def ensure_group_soon(self, name: str) -> None:
        """Create a consumer group in the background. Do nothing unless this replica leads.

        A failure is not retried, because the client's next request triggers another attempt.
        """
        if name in self._groups.waiting or not self._raft.is_serving:
            return
        try:
            self.ensure_group(name, _report("group", name))
        except DLedgerError as error:
            logger.debug(
                "cannot create a consumer group automatically: group=%s reason=%s", name, error
            )

    def ensure_topic_soon(self, config: TopicConfig) -> None:
        """Create a topic in the background. Do nothing unless this replica leads."""
        if config.name in self._topics.waiting or not self._raft.is_serving:
            return
        try:
            self.ensure_topic(config, _report("topic", config.name))
        except DLedgerError as error:
            logger.debug(
                "cannot create a topic automatically: topic=%s reason=%s", config.name, error
            )

    def _commit_initial_offsets(self, config: TopicConfig, remote: Iterable[str]) -> None:
        """Commit initial offsets for a new topic's subscribers and former consumer groups."""
        if config.name.startswith(RETRY_PREFIX):  # always read from its first message
            return
        groups = {*remote, *self._awaited_groups(config.name)}
        groups.update(generation_of(self._store.rows, config.name).groups)
        queues = new_queues(self._store, config)
        for command in encode_initial_offsets(self._store, config.name, queues, groups):
            with contextlib.suppress(DLedgerError):
                self._raft.propose(command, lambda _result, _error: None)

    def _propose[T: (TopicConfig, GroupConfig)](
        self, command: bytes, name: str, creations: _Creations[T], kind: type[T]
    ) -> None:
        def done(result: object, error: DLedgerError | None) -> None:
            if error is not None:
                creations.finish(name, None, error)
            elif isinstance(result, kind):
                creations.finish(name, result, None)
            else:
                raise InvariantError(
                    f"unexpected result of the command that creates {name!r}: {result!r}"
                )

        try:
            self._raft.propose(command, done)
        except DLedgerError as error:
            creations.finish(name, None, error)


def _report(what: str, name: str) -> Callable[[object, DLedgerError | None], None]:
    def done(made: object, error: DLedgerError | None) -> None:
        if error is None:
            logger.info("%s created: name=%s", what, name)
        else:
            logger.warning("cannot create the %s: name=%s reason=%s", what, name, error)

    return done
