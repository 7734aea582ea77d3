"""The sharing of a replica's event loop among requests, teams and Raft.

Requests run in *steps*: the frames that a connection has received, a gRPC call, a woken long poll,
or a part of a handler that is a coroutine or a generator. Work that can be divided ends its step
once `is_spent`. Steps run at once until they have used a *time slice*. Further steps wait for later
loop iterations, so Raft's messages and timers never wait behind a backlog of requests.

The next turn goes to the team that has used the least time, and within a team to each connection in
turn. A send needs several iterations, so a team that exceeds a `Share` also pauses after another
team's request.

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
from functools import partial
from typing import Any, Final, NamedTuple

from broker.tasks import Steps
from dledger.clock import Clock
from dledger.remoting.server import Connection
from dledger.teams import TeamDirectory

SLICE_S: Final = 0.005
SHARED_SLICE_S: Final = 0.001  # while another team is active
UNIT_S: Final = 0.00001
ACTIVE_S: Final = 0.5  # a team is active for this long after a request
BURST_S: Final = 0.2  # a team can save its share of this much time
PAUSE_MAX_S: Final = 0.5
PATIENCE_S: Final = 1.0  # a coroutine pauses only this long, or its client would time out
_OVERDUE: Final = "*"  # stands for the team of such a coroutine afterwards
_TEAM: Final = "team"  # in the context of a connection

# The empty name owns what no team owns. None stands for work that concerns no topic or group.
type _Team = str | None
type _Step = Callable[[], object]


class Share(NamedTuple):
    """A limit on the time that a team uses while another is active.

    Attributes:
        fraction: The part of the time that the team's steps may take.
        step_min_s: Shorter steps do not count.
        pause_s: For this long after another team's request, a team that exceeds it pauses.
    """

    fraction: float
    step_min_s: float
    pause_s: float


ALL_STEPS: Final = Share(1 / 3, 0.0, 0.02)  # lets the other team's request finish
LONG_STEPS: Final = Share(0.25, 0.003, ACTIVE_S)  # lets most of its requests find the loop free


class Scheduler:
    """The order and timing of a replica's steps. Implements `remoting.server.Scheduler`."""

    def __init__(self, clock: Clock, teams: TeamDirectory) -> None:
        self._now = clock.monotonic
        self.teams = teams
        self._waiting: dict[_Team, OrderedDict[object, deque[_Step]]] = {}  # by connection
        # When each team's shares will have covered the time that it has used.
        self._covered_s: defaultdict[tuple[_Team, Share], float] = defaultdict(lambda: -math.inf)
        self._latest: _Team = None  # the team of the latest request
        self._latest_s = self._previous_s = -math.inf  # its time, and that of another team's
        self._used = 0.0  # the fraction of a slice, since the last turn began
        self._turn: asyncio.Handle | None = None
        self._is_running = False
        self._team: _Team = None  # this and the rest describe the running step
        self._began_s = self._counted_s = self._later_s = self._slice_s = 0.0

    def assign(self, connection: Connection, name: str) -> None:
        """Charge the running step, and the connection's next ones, to the team of a name."""
        if not self.teams.by_name:
            return
        team = self._team = self.teams.name_of_owner(name)
        before: Any = connection.context.get(_TEAM)
        if connection not in self._waiting.get(before, ()):  # or later steps could pass those
            connection.context[_TEAM] = team
        if team != self._latest:
            self._latest, self._previous_s = team, self._latest_s
        self._latest_s = self._now()

    def run(self, connection: Connection, step: _Step, name: str = "") -> None:
        """Run a step now or in its turn: for the team of `name`, or else of the connection."""
        team: Any = connection.context.get(_TEAM)
        if name and self.teams.by_name:
            team = self.teams.name_of_owner(name)
        if self._may_run(team):
            self._execute(team, step)
        else:
            self._enqueue(team, connection, step)

    def try_run(self, connection: Connection, step: _Step) -> bool:
        """Run a step and return True, unless it would have to wait."""
        team: Any = connection.context.get(_TEAM)
        if may_run := self._may_run(team):
            self._execute(team, step)
        return may_run

    def defer(self, connection: Connection, step: _Step) -> None:
        """Run a step in its turn, after the waiting ones of its connection and team."""
        team: Any = connection.context.get(_TEAM)
        self._enqueue(team, connection, step)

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
            team: Any = connection.context.get(_TEAM)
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
        if self._used >= 1 or team in self._waiting:
            return False
        return self._latest is None or self._ready_s(team) <= self._now()

    def _other_s(self, team: _Team) -> float:
        """Return the time of the latest request of another team."""
        return self._previous_s if team == self._latest else self._latest_s

    def _ready_s(self, team: _Team) -> float:
        """Return when a team's pause ends."""
        other_s = -math.inf if team == _OVERDUE else self._other_s(team)
        return max(
            [min(self._covered_s[team, it], other_s + it.pause_s) for it in (ALL_STEPS, LONG_STEPS)]
        )

    def _execute[T](self, team: _Team, step: Callable[[], T]) -> T:
        if self._is_running:
            return step()
        began_s = self._began_s = self._now()
        is_shared = began_s < self._other_s(team) + ACTIVE_S
        self._slice_s = SHARED_SLICE_S if is_shared else SLICE_S
        self._is_running, self._team, self._counted_s, self._later_s = True, team, UNIT_S, 0.0
        try:
            return step()
        finally:
            self._is_running, now_s = False, self._now()
            cost_s = max(now_s - began_s, self._counted_s)
            for share in (ALL_STEPS, LONG_STEPS):
                covered_s = max(self._covered_s[self._team, share], began_s - BURST_S)
                if not is_shared:  # time that nobody else wanted is not owed
                    covered_s = min(covered_s, began_s)
                if cost_s + self._later_s >= share.step_min_s:
                    covered_s += (cost_s + self._later_s) / share.fraction
                self._covered_s[self._team, share] = min(covered_s, now_s + PAUSE_MAX_S)
            self._used += cost_s / self._slice_s
            if self._used >= 1:
                self._schedule_turn()

    def _enqueue(self, team: _Team, source: object, step: _Step) -> None:
        if team not in self._waiting:
            self._waiting[team] = OrderedDict()
            self._schedule_turn()
        self._waiting[team].setdefault(source, deque()).append(step)

    def _schedule_turn(self, delay_s: float = 0.0) -> None:
        if self._turn is not None:
            self._turn.cancel()
        loop = asyncio.get_running_loop()
        if delay_s:  # uvloop would round a shorter delay down to none
            self._turn = loop.call_later(max(delay_s, 0.001), self._take_turn)
        else:
            self._turn = loop.call_soon(self._take_turn)

    def _take_turn(self) -> None:
        self._used = 0.0
        while self._waiting and self._used < 1:
            now_s = self._now()
            order = {
                it: (max(self._ready_s(it), now_s), self._covered_s[it, ALL_STEPS])
                for it in self._waiting
            }
            team = min(order, key=order.__getitem__)
            if (delay_s := order[team][0] - now_s) > 0:
                self._schedule_turn(delay_s)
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
