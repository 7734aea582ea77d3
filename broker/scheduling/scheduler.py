"""The sharing of a replica's event loop among requests, teams and Raft.

Requests run in *steps*: the frames that a connection has received, a gRPC call, a woken long poll,
or a part of a handler that is a coroutine or a generator. Work that can be divided ends its step
once `is_spent`. Steps run at once until they have used a *time slice*. Further steps wait for later
loop iterations, so Raft's messages and timers never wait behind a backlog of requests.

The next turn goes to the team that has recently used the least time, and within a team to each
connection in turn. A send needs several iterations, which other steps would each delay. A busy
team therefore *pauses*, but only while a much lighter team needs the loop: see `_pauses`.

The simulation's clock stands still during a step. Each unit of work therefore counts as at least
`UNIT_S`, which makes steps wait there too, in a reproducible order.
"""

from __future__ import annotations

import asyncio
import math
import types
from collections import OrderedDict, defaultdict, deque
from collections.abc import Callable, Coroutine, Generator
from contextlib import closing
from dataclasses import dataclass
from functools import partial
from typing import Any, Final, cast

from broker.tasks import Steps
from dledger.clock import Clock
from dledger.remoting.server import Connection
from dledger.teams import TeamDirectory

SLICE_S: Final = 0.005
SHARED_SLICE_S: Final = 0.001  # if there are teams; also the shortest timer of uvloop
UNIT_S: Final = 0.00001
LONG_STEP_S: Final = 0.003
HALF_LIFE_S: Final = 0.5  # of the time that a team has used
HEAVY_RATIO: Final = 4  # a team pauses for those that have used this many times less
BUSY_S: Final = 0.15  # the used time of a team that has about a fifth of the loop
YOUNG_S: Final = 0.01  # about twice the time of a send
PAUSE_RATIO: Final = 4  # a long step and its pause together take at most this many times the step
PAUSE_MAX_S: Final = 0.5
PATIENCE_S: Final = 1.0  # a coroutine pauses only this long, or its client would time out
_OVERDUE: Final = "*"  # stands for the team of such a coroutine afterwards
_TEAM: Final = "team"  # in the context of a connection

# The empty name owns what no team owns. None stands for work that concerns no topic or group.
type _Team = str | None
type _Step = Callable[[], object]


@dataclass(slots=True)
class _Activity:
    """A team's recent steps and requests.

    Attributes:
        used_s: The time of its steps, of which older ones count less.
        long_step_s, pause_end_s: When its last long step began, and when a pause would end.
        request_s, interval_s: When its latest request began, and how long after the previous one.
        is_open: Returns whether the latest request is in progress.
    """

    used_s: float = 0.0
    long_step_s: float = -math.inf
    pause_end_s: float = -math.inf
    request_s: float = -math.inf
    interval_s: float = math.inf
    is_open: Callable[[], bool] = bool

    def is_due(self, start_s: float, stop_s: float) -> bool:
        """Return whether a period has another request, at the interval of the last two.

        A request within the period counts from its start, because a step may have delayed it.
        """
        first_s = min(self.request_s, start_s) + self.interval_s
        return start_s < self.request_s + self.interval_s and first_s < stop_s


def team_of(connection: Connection) -> _Team:
    """Return the team that `Scheduler.assign` has given a connection."""
    return cast("_Team", connection.context.get(_TEAM))


class Scheduler:
    """The order and timing of a replica's steps. Implements `remoting.server.Scheduler`."""

    def __init__(self, clock: Clock, teams: TeamDirectory) -> None:
        self._now = clock.monotonic
        self.teams = teams
        self._waiting: dict[_Team, OrderedDict[object, deque[_Step]]] = {}  # by connection
        self._activity: defaultdict[_Team, _Activity] = defaultdict(_Activity)
        self._aged_s = self._now()
        self._used = 0.0  # the fraction of a slice, since the last turn began
        self._turn: asyncio.Handle | None = None
        self._is_running = False
        self._team: _Team = None  # this and the rest describe the running step
        self._began_s = self._counted_s = self._later_s = self._slice_s = 0.0

    def assign(self, connection: Connection, name: str, is_open: Callable[[], bool]) -> None:
        """Charge the running step, and the connection's next ones, to the team of a request.

        `name` is its topic or group, and `is_open` returns whether it is still in progress.
        """
        if not self.teams.by_name:
            return
        team = self._team = self.teams.name_of_owner(name)
        # While it has waiting steps, its later ones must not pass them.
        if connection not in self._waiting.get(team_of(connection), ()):
            connection.context[_TEAM] = team
        activity, now_s = self._activity[team], self._now()
        activity.interval_s = now_s - activity.request_s
        activity.request_s, activity.is_open = now_s, is_open

    def run(self, connection: Connection, step: _Step, name: str = "") -> None:
        """Run a step now or in its turn: for the team of `name`, or else of the connection."""
        team = team_of(connection)
        if name and self.teams.by_name:
            team = self.teams.name_of_owner(name)
        if self._may_run(team):
            self._execute(team, step)
        else:
            self._enqueue(team, connection, step)

    def try_run(self, connection: Connection, step: _Step) -> bool:
        """Run a step and return True, unless it would have to wait."""
        team = team_of(connection)
        if may_run := self._may_run(team):
            self._execute(team, step)
        return may_run

    def defer(self, connection: Connection, step: _Step) -> None:
        """Run a step in its turn, after the waiting ones of its connection and team."""
        self._enqueue(team_of(connection), connection, step)

    def run_steps(
        self, connection: Connection, steps: Steps[object], fail: Callable[[Exception], None]
    ) -> None:
        """Begin a generator in the running step. It ends before the connection's next requests."""
        try:
            is_unfinished = any(self.is_spent() for _ in steps)
        except Exception as error:
            fail(error)
            return
        if is_unfinished:
            team = team_of(connection)
            self._enqueue(team, connection, partial(self.run_steps, connection, steps, fail))
            self._waiting[team][connection].rotate()

    def charge(self, units: float) -> None:
        """Charge the running step for work that follows it, such as applying its log entry."""
        self._later_s += units * UNIT_S

    def is_spent(self) -> bool:
        """Count a unit of work, and return whether the running step should end."""
        self._counted_s += UNIT_S
        elapsed_s = max(self._now() - self._began_s, self._counted_s)
        return self._is_running and elapsed_s >= self._slice_s

    @types.coroutine
    def in_turns[T](self, coroutine: Coroutine[Any, Any, T]) -> Generator[Any, Any, T]:
        """Await a coroutine for the team of the running step.

        Each of its steps is charged, and each `asyncio.sleep(0)` also waits for its turn.
        """
        team, until_s = self._team if self._is_running else None, self._now() + PATIENCE_S
        step: Callable[[], Any] = partial(coroutine.send, None)
        with closing(coroutine):
            while True:
                try:
                    awaited = self._execute(team, step)
                except StopIteration as stop:
                    return stop.value  # type: ignore[no-any-return]
                try:
                    step = partial(coroutine.send, (yield awaited))
                    team = team if self._now() < until_s else _OVERDUE
                    if awaited is None and not self._may_run(team):
                        turn = asyncio.get_running_loop().create_future()
                        self._enqueue(team, coroutine, partial(self._hand_over, turn))
                        yield from turn
                except (Exception, asyncio.CancelledError) as error:
                    step = partial(coroutine.throw, error)

    def close(self) -> None:
        """Drop the waiting steps. Their connections must be closed, and their tasks cancelled."""
        self._waiting.clear()

    def _hand_over(self, turn: asyncio.Future[None]) -> None:
        """Leave the rest of a turn to a task, which continues in the next loop iteration."""
        if not turn.done():
            turn.set_result(None)
            self._used = 1.0

    def _may_run(self, team: _Team) -> bool:
        if self._is_running:
            return team == self._team and not self.is_spent()
        return self._used < 1 and team not in self._waiting and not self._pauses(team)

    def _pauses(self, team: _Team) -> bool:
        """Return whether a much lighter team needs the loop.

        After a long step, that is a request in progress or due during the pause. A busy team's
        short steps wait only for a request that has just begun.
        """
        own, now_s = self._activity[team], self._now()
        is_long = own.pause_end_s > now_s
        if not (is_long or own.used_s > BUSY_S) or team == _OVERDUE:
            return False
        return any(
            other.is_open() or other.is_due(own.long_step_s, own.pause_end_s)
            if is_long
            else now_s - other.request_s < YOUNG_S and other.is_open()
            for other in self._activity.values()
            if other.used_s * HEAVY_RATIO < own.used_s
        )

    def _execute[T](self, team: _Team, step: Callable[[], T]) -> T:
        if self._is_running:
            return step()
        began_s = self._began_s = self._now()
        self._slice_s = SHARED_SLICE_S if self.teams.by_name else SLICE_S
        self._is_running, self._team, self._counted_s, self._later_s = True, team, UNIT_S, 0.0
        try:
            return step()
        finally:
            self._is_running = False
            cost_s = max(self._now() - began_s, self._counted_s)
            self._record(self._activity[self._team], began_s, cost_s + self._later_s)
            self._used += cost_s / self._slice_s
            if self._used >= 1:
                self._schedule_turn()

    def _record(self, activity: _Activity, began_s: float, cost_s: float) -> None:
        if (half_lives := (began_s - self._aged_s) / HALF_LIFE_S) >= 1:
            self._aged_s = began_s
            for team, each in list(self._activity.items()):
                each.used_s *= 0.5**half_lives
                if each.used_s < UNIT_S and each is not activity:
                    del self._activity[team]
        activity.used_s += cost_s
        pause_end_s = began_s + min(PAUSE_RATIO * cost_s, cost_s + PAUSE_MAX_S)
        if cost_s >= LONG_STEP_S and pause_end_s > activity.pause_end_s:
            activity.long_step_s, activity.pause_end_s = began_s, pause_end_s

    def _enqueue(self, team: _Team, source: object, step: _Step) -> None:
        if team not in self._waiting:
            self._waiting[team] = OrderedDict()
            self._schedule_turn()
        self._waiting[team].setdefault(source, deque()).append(step)

    def _schedule_turn(self, delay_s: float = 0.0) -> None:
        if self._turn is not None:
            self._turn.cancel()
        loop = asyncio.get_running_loop()
        if delay_s:
            self._turn = loop.call_later(delay_s, self._take_turn)
        else:
            self._turn = loop.call_soon(self._take_turn)

    def _take_turn(self) -> None:
        self._used = 0.0
        while self._waiting and self._used < 1:
            for team in sorted(self._waiting, key=lambda it: self._activity[it].used_s):
                if not self._pauses(team):
                    break
            else:
                self._schedule_turn(SHARED_SLICE_S)
                return
            self._schedule_turn()  # also if the step raises
            self._execute(team, self._next_step(team))

    def _next_step(self, team: _Team) -> _Step:
        sources = self._waiting[team]
        source, steps = sources.popitem(last=False)
        if len(steps) > 1:
            sources[source] = steps
        elif not sources:
            del self._waiting[team]
        return steps.popleft()
