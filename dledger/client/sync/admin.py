"""The blocking admin client."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any

from dledger.arguments import checked_methods
from dledger.client.admin.catalog import Catalog
from dledger.client.admin.client import AsyncAdmin
from dledger.client.admin.dead_letters import DeadLetter, DeadLetterQueue, DeadLetters
from dledger.client.admin.jobs import Jobs
from dledger.client.admin.sites import Sites
from dledger.client.admin.teams import Teams
from dledger.client.admin.topic_retention import TopicRetention
from dledger.client.admin.users import Users
from dledger.client.config import AdminConfig
from dledger.client.sync.background_loop import BackgroundLoop, BlockingClient
from dledger.client.sync.wrappers import arguments_of, blocking


@checked_methods
class Admin(BlockingClient[AsyncAdmin]):
    """A blocking client that administers a cluster. See `AsyncAdmin`.

    Use it as `with Admin(...) as admin`, or call `start` and `close`.
    """

    @arguments_of(AsyncAdmin)
    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__("admin", AsyncAdmin(*args, **kwargs))

    @property
    def config(self) -> AdminConfig:
        """The client's configuration."""
        return self._inner.config

    create_topic = blocking(AsyncAdmin.create_topic)
    update_topic = blocking(AsyncAdmin.update_topic)
    delete_topic = blocking(AsyncAdmin.delete_topic)
    topics = blocking(AsyncAdmin.topics)
    topic = blocking(AsyncAdmin.topic)
    disk_usage = blocking(AsyncAdmin.disk_usage)
    describe_topics = blocking(AsyncAdmin.describe_topics)
    queues = blocking(AsyncAdmin.queues)
    bounds = blocking(AsyncAdmin.bounds)
    lite_topics = blocking(AsyncAdmin.lite_topics)
    lite_topic = blocking(AsyncAdmin.lite_topic)
    lite_messages = blocking(AsyncAdmin.lite_messages)
    lagging_lite_topics = blocking(AsyncAdmin.lagging_lite_topics)
    purge_lite_topic = blocking(AsyncAdmin.purge_lite_topic)
    offset_min = blocking(AsyncAdmin.offset_min)
    offset_max = blocking(AsyncAdmin.offset_max)
    offset_at = blocking(AsyncAdmin.offset_at)
    committed = blocking(AsyncAdmin.committed)
    set_committed = blocking(AsyncAdmin.set_committed)
    create_group = blocking(AsyncAdmin.create_group)
    group_filter = blocking(AsyncAdmin.group_filter)
    set_group_filter = blocking(AsyncAdmin.set_group_filter)
    delete_group = blocking(AsyncAdmin.delete_group)
    groups = blocking(AsyncAdmin.groups)
    topic_consumers = blocking(AsyncAdmin.topic_consumers)
    consumer_progress = blocking(AsyncAdmin.consumer_progress)
    reset_offsets = blocking(AsyncAdmin.reset_offsets)
    move_offset = blocking(AsyncAdmin.move_offset)
    clone_offsets = blocking(AsyncAdmin.clone_offsets)

    def dead_letters(self) -> SyncDeadLetters:
        """Return the interface to the dead-letter queues of consumer groups."""
        return self._owning(SyncDeadLetters(self._loop, self._inner.dead_letters()))

    def jobs(self) -> SyncJobs:
        """Return the interface to the states of jobs, and to the controls of consumer groups."""
        return self._owning(SyncJobs(self._loop, self._inner.jobs()))

    def retention(self) -> SyncTopicRetention:
        """Return the interface for a topic's retention, backlog limit and time to live."""
        return self._owning(SyncTopicRetention(self._loop, self._inner.retention()))

    def catalog(self) -> SyncCatalog:
        """Return the interface for showing and moving the catalog."""
        return self._owning(SyncCatalog(self._loop, self._inner.catalog()))

    def sites(self) -> SyncSites:
        """Return the interface for switching broker groups between sites."""
        return self._owning(SyncSites(self._loop, self._inner.sites()))

    def teams(self) -> SyncTeams:
        """Return the interface to the cluster's teams and their quotas."""
        return self._owning(SyncTeams(self._loop, self._inner.teams()))

    def users(self) -> SyncUsers:
        """Return the interface to the cluster's users and their access rules."""
        return self._owning(SyncUsers(self._loop, self._inner.users()))

    def set_order(self, topic: str, queues: Mapping[str, int]) -> None:
        """Make a topic an order topic, with a fixed queue count per broker group.

        See `Topology.set_order`.
        """
        self._loop.run(self._inner.topology().set_order(topic, queues))

    def order(self, topic: str) -> dict[str, int]:
        """Return the queue counts that `set_order` fixed, by broker group; empty if none."""
        return self._loop.run(self._inner.topology().order(topic))

    consumer_connections = blocking(AsyncAdmin.consumer_connections)
    member_history = blocking(AsyncAdmin.member_history)
    message = blocking(AsyncAdmin.message)
    messages_by_key = blocking(AsyncAdmin.messages_by_key)
    find_dedup_id = blocking(AsyncAdmin.find_dedup_id)
    duplicates = blocking(AsyncAdmin.duplicates)
    cluster = blocking(AsyncAdmin.cluster)
    transfer_leader = blocking(AsyncAdmin.transfer_leader)
    replicas = blocking(AsyncAdmin.replicas)
    add_replica = blocking(AsyncAdmin.add_replica)
    remove_replica = blocking(AsyncAdmin.remove_replica)
    broker_runtime_info = blocking(AsyncAdmin.broker_runtime_info)


class SyncDeadLetters:
    """The blocking form of `DeadLetters`, returned by `Admin.dead_letters`."""

    def __init__(self, loop: BackgroundLoop, inner: DeadLetters) -> None:
        self._loop = loop
        self._inner = inner

    queues = blocking(DeadLetters.queues)

    def read(self, queue: DeadLetterQueue, start: int = 0) -> Iterator[DeadLetter]:
        """Yield the dead letters of a queue from `start` up to `queue.offset_max`."""
        letters = self._inner.read(queue, start)

        async def following() -> DeadLetter | None:
            return await anext(letters, None)

        while (letter := self._loop.run(following())) is not None:
            yield letter

    replay = blocking(DeadLetters.replay)
    replay_all = blocking(DeadLetters.replay_all)
    replay_error = blocking(DeadLetters.replay_error)
    note_replayed = blocking(DeadLetters.note_replayed)
    requeue = blocking(DeadLetters.requeue)
    delete = blocking(DeadLetters.delete)


class SyncTopicRetention:
    """The blocking form of `TopicRetention`, returned by `Admin.retention`."""

    def __init__(self, loop: BackgroundLoop, inner: TopicRetention) -> None:
        self._loop = loop
        self._inner = inner

    get = blocking(TopicRetention.get)
    default_ms = blocking(TopicRetention.default_ms)
    set = blocking(TopicRetention.set)
    waiting_for = blocking(TopicRetention.waiting_for)
    release = blocking(TopicRetention.release)


class SyncJobs:
    """The blocking form of `Jobs`, returned by `Admin.jobs`."""

    def __init__(self, loop: BackgroundLoop, inner: Jobs) -> None:
        self._loop = loop
        self._inner = inner

    report = blocking(Jobs.report)
    retry = blocking(Jobs.retry)
    snooze = blocking(Jobs.snooze)
    cancel = blocking(Jobs.cancel)
    retry_all = blocking(Jobs.retry_all)
    snooze_all = blocking(Jobs.snooze_all)
    cancel_all = blocking(Jobs.cancel_all)
    pause = blocking(Jobs.pause)
    resume = blocking(Jobs.resume)
    set_retry_max = blocking(Jobs.set_retry_max)


class SyncCatalog:
    """The blocking form of `Catalog`, returned by `Admin.catalog`."""

    def __init__(self, loop: BackgroundLoop, inner: Catalog) -> None:
        self._loop = loop
        self._inner = inner

    show = blocking(Catalog.show)
    move = blocking(Catalog.move)
    join = blocking(Catalog.join)


class SyncSites:
    """The blocking form of `Sites`, returned by `Admin.sites`."""

    def __init__(self, loop: BackgroundLoop, inner: Sites) -> None:
        self._loop = loop
        self._inner = inner

    generations = blocking(Sites.generations)
    states = blocking(Sites.states)
    switch = blocking(Sites.switch)
    trust_offsets = blocking(Sites.trust_offsets)


class SyncTeams:
    """The blocking form of `Teams`, returned by `Admin.teams`."""

    def __init__(self, loop: BackgroundLoop, inner: Teams) -> None:
        self._loop = loop
        self._inner = inner

    set = blocking(Teams.set)
    delete = blocking(Teams.delete)
    get = blocking(Teams.get)
    list = blocking(Teams.list)


class SyncUsers:
    """The blocking form of `Users`, returned by `Admin.users`."""

    def __init__(self, loop: BackgroundLoop, inner: Users) -> None:
        self._loop = loop
        self._inner = inner

    create = blocking(Users.create)
    update = blocking(Users.update)
    delete = blocking(Users.delete)
    grant = blocking(Users.grant)
    revoke = blocking(Users.revoke)
    list = blocking(Users.list)
