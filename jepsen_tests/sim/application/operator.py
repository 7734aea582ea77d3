"""The operator, who runs one command at a time and repeats it until it succeeds."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import math
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Mapping, Sequence
from functools import partial, singledispatchmethod
from random import Random
from typing import Any, Final

from broker.backup.point_in_time import OutOfReachError
from broker.catalog import other_holders
from broker.replicated.missed_deletions import read_all
from cli.errors import CommandError, UsageError
from cli.operations.extend import extend_topics, join
from cli.operations.retire import Retirement
from dledger.client.admin.client import AsyncAdmin
from dledger.client.admin.dead_letters import DeadLetter, ReplayTarget
from dledger.client.admin.partial_cluster import PartialAdmin
from dledger.client.config import AdminConfig
from dledger.codes import ResponseCode
from dledger.errors import BrokerResponseError, DLedgerError, PartlyDoneError
from dledger.message import Message
from dledger.model import GroupConfig, MessageQueue
from dledger.remoting.bodies.migration import MoveMessages
from jepsen_tests.sim.application import jobs, teams, tools
from jepsen_tests.sim.application import scenario as steps
from jepsen_tests.sim.application.backups import Backup
from jepsen_tests.sim.application.celery_application import CeleryApplication
from jepsen_tests.sim.application.celery_process import exchange_topic
from jepsen_tests.sim.application.cluster import NAMESERVER_ADDRESS, SimulatedCluster
from jepsen_tests.sim.application.ledger.journal import ALWAYS, Action, Operation, Setting
from jepsen_tests.sim.application.ledger.rewind import rewind
from jepsen_tests.sim.application.lost_majority import lose_majority
from jepsen_tests.sim.application.members import Member
from jepsen_tests.sim.application.recovery import Recover
from jepsen_tests.sim.application.scenario import Group, Step, Topic, describe
from jepsen_tests.sim.application.senders import Senders
from jepsen_tests.sim.application.switches import Switch
from jepsen_tests.sim.broker_membership import BrokerOperator
from jepsen_tests.sim.world import LivenessError, definite

BOUND_S: Final = 90.0
_RETRY_S: Final = 0.5
_GRACE_S: Final = 2.5  # the clients refresh their routes every 2 s
_DRAIN_S: Final = 10.0
_MOVE_S: Final = 2.0  # after which the operator interrupts `catalog move`
_REBUILD_S: Final = 10.0
_UPDATES: Final = 3  # of a backup that is restored to an earlier time
_OPPOSITE_MOVES: Final = 12
_MARKERS: Final = "markers"
_LACK_OF_ROOM: Final = ("kept share", "must stay", "timers.pending_max")


class Operator:
    """The operator of a run. Its coroutines run in `process`."""

    def __init__(
        self,
        cluster: SimulatedCluster,
        senders: Senders,
        members: Mapping[str, Sequence[Member]],
        celery: CeleryApplication,
    ) -> None:
        self._cluster = cluster
        self._scenario = cluster.scenario
        self._journal = cluster.journal
        self._senders = senders
        self._members = members
        self._celery = celery
        self._rebuilders: list[BrokerOperator] = []
        self._retired: set[str] = set()
        self._paused: dict[str, bool] = {}  # whether each group may still be paused
        self.process = cluster.process("operator")
        self.admin = self._make_admin(AsyncAdmin)
        self._step = self._activity = "the set-up"  # the activity includes the last error
        self._began_s = 0.0

    def _make_admin(self, admin_class: type[AsyncAdmin]) -> Any:
        config = AdminConfig(session=self._cluster.session("operator"))
        return admin_class(nameserver=NAMESERVER_ADDRESS, config=config, clock=self._cluster.clock)

    async def set_up(self) -> None:
        """Create the topics and consumer groups."""
        await self.admin.start()

        async def see_all() -> None:
            if missing := self._cluster.running.keys() - (await self.admin.cluster()).brokers:
                raise CommandError(f"{sorted(missing)} have not registered")

        await self._repeat(see_all)
        for topic in self._scenario.topics:
            await self._create_topic(topic)
        for group in self._scenario.groups:
            await self._create_group(group)
        if self._scenario.cluster.team_quota:
            await self._repeat(lambda: teams.set_team(self.admin, self._scenario))

    async def finish(self) -> None:
        """Add the replicas back that a replacement has left out, and complete a `forget`."""
        for rebuilder in self._rebuilders:
            await rebuilder.finish()
        # A cut link can deliver a stopped replica's registration after `forget`.
        cut = {it.broker_name for it in self._scenario.steps if isinstance(it, steps.GroupOutage)}
        for name in sorted(cut & self._retired):
            await self._repeat(partial(self._forget, name))

    async def resume(self) -> None:
        """Resume the consumer groups that may be paused."""
        for name in [name for name, is_paused in self._paused.items() if is_paused]:
            await self._run(steps.PauseGroup(at_s=0.0, number=0, group=name, is_paused=False))

    async def wait[T](self, task: asyncio.Task[T]) -> T:
        """Wait for work of the operator.

        Raises:
            LivenessError: One step has not succeeded in time.
        """
        now = self._journal.now
        self._began_s = now()
        while not task.done():
            if (left_s := self._began_s + BOUND_S - now()) <= 0:
                raise LivenessError(f"the operator is stuck at {self._activity}")
            await asyncio.wait({task}, timeout=max(left_s, _RETRY_S))
        return task.result()

    async def run(self, step: Step) -> None:
        """Run a step."""
        self._step = self._activity = describe(step)
        self._began_s = self._journal.now()
        self._report(self._step)
        await self._run(step)

    @singledispatchmethod
    async def _run(self, step: Step) -> None:
        raise NotImplementedError(step)

    # --- Topics -------------------------------------------------------------------------------

    async def _create_topic(self, topic: Topic) -> None:
        admin, is_lite = self.admin, topic.kind == "lite"
        running = list(self._cluster.running)
        names = [name for name in topic.broker_names if name in running]
        await self._repeat(
            lambda: admin.create_topic(
                topic.name,
                queue_count=topic.queue_count,
                lite=is_lite,
                broker_names=names or (running[:1] if is_lite else None),
            )
        )
        if topic.kind == "priority":
            changes = {"message.type": "PRIORITY"}
            await self._repeat(lambda: admin.inspector().change_topic(topic.name, changes))
        for name, value in topic.policy.items():
            await self._set(topic.name, name, value)

    async def _set(self, topic: str, name: str, value: float) -> None:
        journal, arguments = self._journal, {name: value}
        is_default = not value and not isinstance(value, bool)
        history = journal.settings(topic, name)
        setting = Setting(
            value=journal.default(topic, name) if is_default else value, begin_s=journal.now()
        )
        history.append(setting)
        retention: Any = self.admin.retention()
        is_certain = await self._repeat(lambda: retention.set_options(topic, arguments))
        journal.end(history[:-1])
        setting.may_recur = not is_certain

    @_run.register
    async def _set_policy(self, step: steps.SetPolicy) -> None:
        await self._set(step.topic, step.name, step.value)

    @_run.register
    async def _recreate_topic(self, step: steps.RecreateTopic) -> None:
        journal, topic = self._journal, self._scenario.topic(step.topic)
        journal.restore_defaults(topic.name)  # or a send restores the earlier values

        async def delete() -> None:
            try:
                await self.admin.delete_topic(topic.name)
            except PartlyDoneError as error:
                if step.awaits_handoff and error.recorded:
                    await self._await_handoff(journal.find("delete-topic", during=ALWAYS)[-1])
                raise

        await self._operate("delete-topic", delete, topic=topic.name)
        await self._create_topic(topic)

    async def _await_handoff(self, operation: Operation) -> None:
        recorded_s = self._journal.now()
        while any(
            (host := world.leader()) is None or _has_missed_deletions(host.app.broker)
            for world in self._cluster.running.values()
        ):
            await self._pause_after(CommandError("a deletion has not been handed off"))
        operation.handoff_s = recorded_s, self._journal.now()

    @_run.register
    async def _extend_topic(self, step: steps.ExtendTopic | steps.ExtendExchange) -> None:
        topic = step.topic if isinstance(step, steps.ExtendTopic) else exchange_topic(step.exchange)

        async def extend() -> None:
            async with self._command() as admin:
                with contextlib.suppress(UsageError):  # there is no such topic
                    await extend_topics(admin, step.broker_name, [topic], self._report)

        if step.broker_name in self._cluster.running:
            await self._repeat(extend)

    @_run.register
    async def _delete_by_mistake(self, step: steps.DeleteByMistake) -> None:
        topic, operation = step.topic, self._begin("mistake", topic=step.topic)
        for key in steps.KEYS if self._scenario.topic(topic).kind == "lite" else ():
            with contextlib.suppress(DLedgerError):
                if await self.admin.purge_lite_topic(topic, key):
                    operation.done_s = self._journal.now()
        with contextlib.suppress(DLedgerError):
            await self.admin.delete_topic(topic)
            operation.done_s = self._journal.now()

    @_run.register
    async def _purge(self, step: steps.PurgeLiteTopic) -> None:
        topic, key = step.topic, step.key
        operation = await self._operate(
            "purge", lambda: self.admin.purge_lite_topic(topic, key), topic=topic, key=key
        )
        operation.end_s = operation.done_s  # a late attempt removes nothing more

    # --- Consumer groups ----------------------------------------------------------------------

    async def _create_group(self, group: Group) -> None:
        config = GroupConfig(name=group.name, retry_max=group.retry_max)
        await self._repeat(lambda: self.admin.create_group(config))
        # As if both versions had just run. The wider filter then stays in use for longer than a
        # scenario lasts, so the ledger needs no rule for the older version.
        filters = [("TAG", steps.OLD_FILTER), ("TAG", group.tag)]
        for name in sorted(self._cluster.running) if group.old_version_s else ():
            for topic in group.topics:
                set_filters = self.admin.migration().set_filters
                await self._repeat(partial(set_filters, name, group.name, topic, filters))

    @contextlib.asynccontextmanager
    async def _without_members(self, *groups: str) -> AsyncIterator[None]:
        async with contextlib.AsyncExitStack() as stack:
            for member in (each for group in groups for each in self._members[group]):
                await stack.enter_async_context(member.held())
            yield

    @_run.register
    async def _reset(self, step: steps.ResetOffsets) -> None:
        # A pull consumer keeps its position until it restarts.
        is_pulling = self._scenario.group(step.group).kind == "pull"
        async with self._without_members(step.group) if is_pulling else contextlib.nullcontext():
            await self._operate(
                "reset-latest" if step.to == "latest" else "reset-earliest",
                lambda: self.admin.reset_offsets(step.group, step.topic, step.to),
                topic=step.topic,
                group=step.group,
            )

    @_run.register
    async def _recreate_group(self, step: steps.RecreateGroup) -> None:
        async with self._without_members(step.group):
            group = self._scenario.group(step.group)
            operation = await self._operate(
                "delete-group", lambda: self.admin.delete_group(group.name), group=group.name
            )
            await self._record_waiting(operation, group.topics)
            await self._create_group(group)

    @_run.register
    async def _release(self, step: steps.ReleaseGroup) -> None:
        for member in self._members[step.group]:
            await member.stop(is_killed=False)
        async with self._without_members(step.group):
            operation = await self._operate(
                "release",
                lambda: self.admin.retention().release(step.topic, step.group),
                topic=step.topic,
                group=step.group,
            )
            await self._record_waiting(operation, [step.topic])

    async def _record_waiting(self, operation: Operation, topics: Iterable[str]) -> None:
        for topic in sorted(topics):
            is_waiting = await self._is_waiting(topic, operation.group)
            if is_waiting and len(self._cluster.running) > 1:
                # One broker group may have copied the consumer group from another that got the
                # command later. That one's next report removes it.
                await asyncio.sleep(other_holders.RETRY_S + 2 * other_holders.SETTLE_S)
                is_waiting = await self._is_waiting(topic, operation.group)
            if is_waiting:
                operation.waiting.append(topic)

    async def _is_waiting(self, topic: str, group: str) -> bool:
        with contextlib.suppress(DLedgerError):
            groups = await self.admin.retention().waiting_for(topic)
            return any(group in each for each in groups.values())
        return False

    @_run.register
    async def _change_jobs(self, step: steps.ChangeJobs) -> None:
        await jobs.change(self._cluster, self.admin, step)

    @_run.register
    async def _pause(self, step: steps.PauseGroup) -> None:
        action: Action = "pause" if step.is_paused else "resume"
        call = partial(getattr(self.admin.jobs(), action), step.group)
        await self._operate(action, call, group=step.group)
        now_s = self._journal.now()
        pending = self._journal.find("pause", group=step.group, during=(now_s, now_s))
        self._paused[step.group] = bool(pending)

    @_run.register
    async def _replay(self, step: steps.ReplayDeadLetters) -> None:
        dead = self.admin.dead_letters()
        kind = self._scenario.group(step.group).kind
        is_for_all = kind == "pull" or (kind == "lite" and step.number % 3 == 0)
        # The action says where the copy is stored. For lite consumers, that is always the topic.
        action: Action = "replay-topic" if kind in ("pull", "lite") else "replay-group"

        async def send(letter: DeadLetter) -> None:
            try:
                await dead.replay(letter, ReplayTarget.TOPIC if is_for_all else ReplayTarget.GROUP)
            except BrokerResponseError as error:
                if kind != "lite" or error.code != ResponseCode.INVALID_PARAMETER:
                    raise
                await dead.replay(letter, ReplayTarget.TOPIC)  # the parent was created again

        async def replay() -> None:
            for queue in await dead.queues(step.group):
                async for letter in dead.read(queue, queue.replayed or 0):
                    offset = letter.message.queue_offset
                    position = self._cluster.position(queue.queue, offset)
                    operation = self._begin(action, group=step.group, letter=position)
                    await send(letter)
                    operation.end_s = operation.done_s = self._journal.now()
                    await dead.note_replayed(queue, offset + 1)

        async def replay_or_make_room() -> None:
            try:
                await replay()
            except DLedgerError as error:
                await self.resume()  # a paused group keeps a topic or a disk full
                # A switch can delay the replay until dead letters have filled a small disk.
                cluster = self._scenario.cluster
                is_full = cluster.standbys and cluster.disk_bytes and "disk full" in str(error)
                # A topic that was created again may have accepted a message before its size limit.
                if is_full or "exceeds message.bytes.max" in str(error):
                    await self._run(steps.DeleteDeadLetters(at_s=step.at_s, number=step.number))
                # A consumer whose outputs exceed the limit on ids keeps the topic's backlog full.
                if cluster.ids_max and "[BACKLOG]" in str(error):
                    await self._run(steps.RaiseIdLimit(at_s=step.at_s, number=step.number))
                # So does the team's quota, which the dead letters themselves can use up.
                if cluster.team_quota and any(it in str(error) for it in ("[QUOTA]", "[BACKLOG]")):
                    await self._run(steps.RaiseTeamQuota(at_s=step.at_s, number=step.number))
                raise

        await self._repeat(replay_or_make_room)

    @_run.register
    async def _delete_dead_letters(self, _step: steps.DeleteDeadLetters) -> None:
        dead = self.admin.dead_letters()

        async def delete() -> None:
            for group in self._scenario.groups:
                for queue in await dead.queues(group.name):
                    await dead.delete(queue, queue.offset_max)
            await self._cluster.take_census()

        await self._operate("delete-letters", delete)

    # --- The cluster --------------------------------------------------------------------------

    @_run.register
    async def _raise_id_limit(self, _step: steps.RaiseIdLimit) -> None:
        async def raise_limit() -> None:
            for name in self._cluster.running:
                await self.admin.migration().set_settings(name, {"limits.dedup_ids_max": "10000"})

        await self._operate("raise-id-limit", raise_limit)

    @_run.register
    async def _raise_team_quota(self, _step: steps.RaiseTeamQuota) -> None:
        await self._operate(
            "raise-team-quota", lambda: teams.raise_quota(self.admin, self._scenario)
        )

    @_run.register
    async def _add_broker_group(self, step: steps.AddBrokerGroup) -> None:
        name = step.broker_name
        if name in self._cluster.running:
            return
        self._cluster.start_broker_group(name)

        async def add() -> None:
            async with self._command() as admin:
                await join(admin, name, self._report, topics=True)

        await self._repeat(add)

    @_run.register
    async def _retire_broker_group(self, step: steps.RetireBrokerGroup) -> None:
        cluster, name = self._cluster, step.broker_name
        if name not in cluster.running or len(cluster.running) < 2:
            return

        is_cancelled = False

        async def retire() -> None:
            nonlocal is_cancelled
            async with self._command() as admin:
                try:
                    if not is_cancelled:
                        retirement = Retirement(admin, name, self._report)
                        await retirement.run(grace_s=_GRACE_S, timeout_s=_DRAIN_S)
                except CommandError as error:
                    is_cancelled = self._scenario.may_lack_room and any(
                        text in str(error) for text in _LACK_OF_ROOM
                    )
                    await self._help_retirement(step, error)
                    raise
                if is_cancelled:  # the other broker group lacks the room
                    await join(admin, name, self._report, topics=True)

        if step.is_contested:
            await self._operate("retire", partial(self._move_both_ways, name), broker_name=name)
        await self._operate("retire", retire, broker_name=name)
        if is_cancelled:
            return
        await cluster.take_census()
        cluster.censuses[name].record_retirement()
        self._retired.add(name)
        cluster.stop_broker_group(name)
        await self._repeat(partial(self._forget, name))

    async def _forget(self, name: str) -> None:
        async with self._command(needs_all=False) as admin:
            await admin.forget(name)

    @_run.register
    async def _move_catalog(self, step: steps.MoveCatalog) -> None:
        async def move(name: str) -> None:
            with contextlib.suppress(DLedgerError, TimeoutError):
                await asyncio.wait_for(self.admin.catalog().move(name), _MOVE_S)

        await asyncio.gather(*(move(it) for it in step.broker_names if it in self._cluster.running))

    @_run.register
    async def _lose_owner(self, step: steps.LoseOwner) -> None:
        cluster, name = self._cluster, step.broker_name
        if self._journal.find("restore", during=ALWAYS):
            return  # it was forgotten then, like every broker group that did not run
        cluster.start_broker_group(name)
        await self._repeat(lambda: self.admin.catalog().move(name))
        await asyncio.sleep(step.owning_s)
        cluster.stop_broker_group(name)
        await asyncio.sleep(step.down_s)
        await self._repeat(partial(self._forget, name))

    async def _move_both_ways(self, name: str) -> None:
        """Move delayed messages between a broker group and another one."""

        async def move(source: str, target: str) -> None:
            with contextlib.suppress(DLedgerError):
                for _ in range(_OPPOSITE_MOVES):
                    await self.admin.migration().move(source, MoveMessages(target=target))

        pair = sorted((name, min(self._cluster.running.keys() - {name})))
        await asyncio.gather(*itertools.starmap(move, itertools.permutations(pair)))

    async def _help_retirement(self, step: Step, error: CommandError) -> None:
        """Remove what may have stopped a retirement."""
        await self.resume()
        if self._scenario.cluster.ids_max:  # it stops the copy, or the consumers
            await self._run(steps.RaiseIdLimit(at_s=step.at_s, number=step.number))
        if self._scenario.cluster.team_quota:  # it may stop the consumers' outputs
            await self._run(steps.RaiseTeamQuota(at_s=step.at_s, number=step.number))
        if "start the consumers" in str(error):  # a release has stopped them
            for member in itertools.chain.from_iterable(self._members.values()):
                member.start()
            self._celery.start_workers()
        if "site recover" in str(error):
            await self._run(steps.RecoverMessages(at_s=step.at_s, number=step.number))

    @_run.register
    async def _replace_replica(self, step: steps.ReplaceReplica) -> None:
        world = self._cluster.running.get(step.broker_name)
        hosts = self._cluster.sites[step.broker_name].active
        if world is None or len(hosts) == 1:
            return
        random = Random(f"replace/{self._scenario.seed}/{step.number}")
        host = next((each for each in hosts if each.damaged), random.choice(hosts))
        rebuilder = BrokerOperator(world, random)
        self._rebuilders.append(rebuilder)
        await rebuilder.rebuild(host, world.loop.time() + _REBUILD_S)

    @_run.register
    async def _switch_site(self, step: steps.SwitchSite) -> None:
        if self._scenario.cluster.standbys:
            await self._finish_replacements()
            await Switch(self._cluster, self.admin, step, self._repeat).run()

    @_run.register
    async def _recover(self, step: steps.RecoverMessages) -> None:
        await self._finish_replacements()
        await Recover(self._cluster, step, self._repeat, partial(self._help_retirement, step)).run()

    @_run.register
    async def _lose_majority(self, step: steps.LoseMajority) -> None:
        if self._scenario.cluster.standbys or self._scenario.cluster.replicas == 1:
            await self._restore(step)
        else:
            await self._finish_replacements()
            await lose_majority(self._cluster, Backup(self._cluster, self.admin), step)

    async def _finish_replacements(self) -> None:
        """Wait until all replicas are members."""
        while any(world.outside for world in self._cluster.running.values()):
            await self.finish()
            for name, world in self._cluster.running.items():
                if self._cluster.sites[name].is_settled():
                    world.outside.clear()
            await asyncio.sleep(_RETRY_S)

    @_run.register
    async def _restore(self, step: steps.Restore) -> None:
        cluster, journal = self._cluster, self._journal
        while True:
            backup, until_ms = Backup(cluster, self.admin), None
            try:
                whole = instant = await backup.update()
                if step.until and journal.has_steady_clocks and await self._date_changes():
                    earliest_s, until_ms = await cluster.take_census(), cluster.clock.wall_ms() + 1
                    instant = earliest_s, earliest_s + 0.002
                for _ in range(_UPDATES):
                    await asyncio.sleep(step.loss_s / _UPDATES)
                    if until_ms is not None:
                        whole = await backup.update()
                break
            except DLedgerError as error:
                await self._pause_after(error)
        async with self._without_members(*(self._members if step.stops_consumers else ())):
            names = cluster.stop()
            try:
                ends = {name: backup.restore(name, until_ms) for name in names}
            except OutOfReachError as error:
                if not backup.has_trimmed_log:
                    raise
                self._report(f"restoring the whole backup instead: {error}")
                ends, instant = {name: backup.restore(name, None) for name in names}, whole
            operation = self._begin("restore", end_s=journal.now())
            rewind(journal, *instant, self._senders.outbox_ids, self._running_groups())
            self._paused = dict.fromkeys(self._paused, True)
            self._senders.restart()
            await cluster.start_restored(ends)
            operation.done_s = journal.now()
        for name in sorted(cluster.worlds.keys() - cluster.running.keys()):  # as the manual says
            await self._repeat(partial(self._forget, name))

    def _running_groups(self) -> set[str]:
        return {name for name, each in self._members.items() if any(it.is_running for it in each)}

    async def _date_changes(self) -> bool:
        """Send a message to each broker group. `--until` may omit the changes after the last.

        Return False if a disk is full. Delayed messages can keep it so until they are due.
        """
        await self.admin.create_topic(_MARKERS, queue_count=1)
        for name in self._cluster.running:
            queue = MessageQueue(_MARKERS, name, 0)
            try:
                await self.admin.interventions().send(Message(_MARKERS, b"now"), queue=queue)
            except DLedgerError as error:
                if self._scenario.cluster.disk_bytes and "disk full" in str(error):
                    return False
                raise
        return True

    @_run.register
    async def _skip_time(self, step: steps.SkipTime) -> None:
        await self._operate(
            "skip-time", lambda: self._cluster.skip_time(step.seconds), seconds=step.seconds
        )

    @_run.register
    async def _diagnose(self, step: steps.Diagnose) -> None:
        await tools.run_doctor(self._cluster)
        random = Random(f"explain/{self._scenario.seed}/{step.number}")
        await tools.explain_messages(self._cluster, self.admin, random)
        for group in self._scenario.groups:
            with contextlib.suppress(DLedgerError):
                await tools.backlog_causes(self._cluster, self.admin, group.name)

    # --- Commands -----------------------------------------------------------------------------

    @contextlib.asynccontextmanager
    async def _command(self, *, needs_all: bool = True) -> AsyncIterator[PartialAdmin]:
        """Yield a client like that of a command of the CLI."""
        async with self._make_admin(PartialAdmin) as admin:
            if (missing := await admin.find_unavailable()) and needs_all:
                raise CommandError(f"unavailable: {dict(missing)}")
            yield admin

    def _report(self, text: str) -> None:
        self._cluster.trace.note("operator", text)

    def _begin(self, action: Action, **details: Any) -> Operation:
        operation = Operation(action=action, begin_s=self._journal.now(), **details)
        self._journal.operations.append(operation)
        return operation

    async def _operate(
        self, action: Action, call: Callable[[], Awaitable[object]], **details: Any
    ) -> Operation:
        """Run a command that the ledger must know of."""
        operation = self._begin(action, **details)
        is_certain = await self._repeat(call)
        operation.done_s = self._journal.now()
        operation.end_s = operation.done_s if is_certain else math.inf
        return operation

    async def _repeat(self, call: Callable[[], Awaitable[object]]) -> bool:
        """Repeat a call until it succeeds. Return False if an attempt may still take effect."""
        is_certain = True
        while True:
            try:
                await call()
            except (DLedgerError, CommandError) as error:
                is_certain = is_certain and definite(error)
                await self._pause_after(error)
            else:
                return is_certain

    async def _pause_after(self, error: Exception) -> None:
        self._activity = f"{self._step}: {type(error).__name__}: {error}"
        self._report(self._activity)
        await asyncio.sleep(_RETRY_S)


def _has_missed_deletions(broker: Any) -> bool:
    """Return whether a leader has recorded deletions that are neither applied nor declined."""
    return bool({*read_all(broker.store.rows)} - broker._services.handoff.declined.keys())
