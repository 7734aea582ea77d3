"""Real broker services on a minimal fake Raft with commit delays and leader changes.

Everything above Raft and log storage is production code. A proposal commits after a few virtual
milliseconds. On a leader change, the test chooses how many uncommitted entries survive. With
`fresh`, the new leader is another replica that knows only the applied state. Use with
`run_virtual`.
"""

from __future__ import annotations

import asyncio
from types import SimpleNamespace

import msgspec

from broker.replicated.commands import encode_raise_level
from broker.replicated.feature_levels import NEWEST
from broker.replicated.state_machine import BrokerStateMachine
from broker.server import Broker
from broker.wiring import make_context
from dledger.errors import DLedgerError, LeadershipLostError, NotLeaderError
from dledger.model import Role
from dledger.raft.interfaces import Identity
from dledger.raft.member_configuration import Member, bootstrap
from dledger.remoting.commands import Command, encode_ext
from dledger.remoting.error_responses import error_to_response
from store.state.state_store import StateStore
from tests.support.brokers import TestClient, config_for
from tests.support.state_machine import LogEntry

ENTRY = {"id": "a", "address": "127.0.0.1:1", "raft_address": "127.0.0.1:2"}


class Log:
    """In-memory byte image of the retained entries."""

    def __init__(self):
        self.image = bytearray()
        self.ends = [0, 0]  # end offset by index; entry 1 is Raft's own
        self.offset_min = 0
        self.first_index = 1

    @property
    def last_index(self):
        return len(self.ends) - 1

    @property
    def offset_end(self):
        return len(self.image)

    def append(self, body):
        self.image += body
        self.ends.append(len(self.image))

    def read_entries(self, _first, _count_max, _bytes_max):
        return []

    peek_entries = read_entries

    def truncate(self, last_index):
        del self.ends[last_index + 1 :]
        del self.image[self.ends[-1] :]

    def verified_range(self, physical_offset):
        return physical_offset, physical_offset

    def read(self, physical_offset, size_bytes):
        return memoryview(bytes(self.image[physical_offset : physical_offset + size_bytes]))


class Raft:
    """Fake Raft node of one leader."""

    identity = Identity("a")
    configuration = bootstrap([Member(id="a", number=0)])
    leaderless_s = 0.0
    pending_bytes = 0
    durable_index = commit_index = 0
    is_log_full, full_replicas = False, ()

    def __init__(self, group, term):
        self.group = group
        self.term = term
        self.is_serving = False
        self.is_cut_off = False  # partitioned, but still considers itself leader
        self.listeners = []

    def __repr__(self):
        return f"<Raft term={self.term} serving={self.is_serving}>"

    @property
    def role(self):
        return Role.LEADER if self.is_serving else Role.FOLLOWER

    @property
    def leader_id(self):
        return "a" if self.is_serving else None

    @property
    def applied_index(self):
        return self.group.store.applied_index

    def peer_progress(self):
        return {}

    def add_listener(self, listener):
        self.listeners.append(listener)

    def propose(self, command, callback, on_committed=None):
        if not self.is_serving:
            raise NotLeaderError(None, self.term)
        log = self.group.log
        body = bytes(command.encode(log.offset_end) if hasattr(command, "encode") else command)
        log.append(body)
        self.group.undecided.append((log.last_index, self.term, body, callback))
        asyncio.get_running_loop().call_later(
            self.group.commit_s, self.group.commit, log.last_index
        )

    async def submit(self, command):
        future = asyncio.get_running_loop().create_future()

        def done(result, error):
            if future.done():
                return
            if error is None:
                future.set_result(result)
            else:
                future.set_exception(error)

        self.propose(command, done)
        return await future

    def apply_deferred(self):
        """Do nothing: this fake never responds before applying."""

    async def apply_barrier(self):
        """Return immediately: there are no followers."""

    async def read_barrier(self, *, with_proposals=False):
        proposed = self.group.log.last_index
        await asyncio.sleep(self.group.commit_s)
        if with_proposals and self.is_serving:
            self.group.commit(proposed)  # it is due, but timers of one instant have no order
        while self.is_cut_off and self.is_serving:
            await asyncio.sleep(self.group.commit_s)
        if not self.is_serving:
            raise NotLeaderError(None, self.term)


class ScriptedBroker:
    """A broker group, represented by its current leader."""

    def __init__(self, directory, clock, *, commit_s=0.005, **changes):
        self.clock = clock
        self.commit_s = commit_s
        self.config = config_for(directory, "a", [ENTRY], **changes)
        self.store = StateStore.open(directory, map_bytes=1 << 22, boot_id=lambda: "b")
        self.machine = BrokerStateMachine(
            self.store, lambda effects: self.leader._on_applied(effects)
        )
        self.log = Log()
        self.undecided = []
        self.replicas = []
        self.term = 0
        self._lead(fresh=True)
        self.raft.propose(encode_raise_level(NEWEST), lambda _result, _error: None)
        self.commit(self.log.last_index)

    @property
    def parts(self):
        return self.leader._services

    async def close(self):
        self.raft.is_serving = False
        for replica in self.replicas:
            assert replica.failure is None
            replica._services.timers.close()
            replica._services.pops.polls.close()
            replica._services.pops.close()
            await replica._tasks.close()
        self.store.close()

    # --- entries --------------------------------------------------------------------------------

    def commit(self, index):
        """Apply the pending entries up to `index`."""
        while self.undecided and self.undecided[0][0] <= index:
            number, term, body, callback = self.undecided.pop(0)
            (result,) = self.machine.apply([LogEntry(number, term, body)])
            callback(result, None)

    def _applied(self, effects):
        self.leader._on_applied(effects)

    def change_leader(self, *, kept=0, fresh=True):
        """Replace the leader. The first `kept` uncommitted entries survive."""
        old, undecided, self.undecided = self.raft, self.undecided, []
        old.is_serving = False
        for listener in old.listeners:
            listener.on_stopped_serving()
        for number, term, body, _ in undecided[:kept]:
            self.machine.apply([LogEntry(number, term, body)])
        self.log.truncate(self.store.applied_index or 1)
        for *_, callback in undecided:
            callback(None, LeadershipLostError("the outcome is unknown"))
        self._lead(fresh=fresh)

    def _lead(self, *, fresh):
        self.term += 1
        if fresh:
            self.raft = Raft(self, self.term)
            self._start()
        self.raft.term = self.term
        self.raft.is_serving = True
        for listener in self.raft.listeners:
            listener.on_serving(self.term)

    def _start(self):
        """Assemble the services of a new replica, as the broker does at startup."""
        self.leader = broker = Broker(self.config, clock=self.clock, maintenance=SimpleNamespace())
        self.replicas.append(broker)
        stores = SimpleNamespace(store=self.store, log=self.log)
        context = make_context(
            self.config,
            self.clock,
            stores,
            self.raft,
            broker._tasks,
            on_fatal=broker._on_fatal,
            port=1,
            disk_free_bytes=1 << 40,
        )
        if self.replicas[:-1]:  # it was a follower of the previous leader
            followed = self.replicas[-2]._services.context.group_clock
            context.group_clock.applied(followed.now_ms())
        broker._services = broker._connect(context, self.raft, stores, SimpleNamespace())
        broker._dispatcher._forwarder = None  # a deposed leader rejects requests
        broker._tasks.spawn(broker._services.transactions.run(), "transactions")


class ScriptedClient(TestClient):
    """Socketless client of the current leader that also acts as the server-side connection."""

    is_closing = False
    peer, peer_host, peer_port = "10.0.0.9:1", "10.0.0.9", 1

    def __init__(self, broker, number=1):
        self.broker = broker
        self.id = number
        self._opaque = 0
        self._waiting = {}
        self.context = {}
        self.pushed = []

    async def call(self, code, ext=None, body=b"", timeout_s=10.0):
        self._opaque += 1
        command = Command(int(code), self._opaque, body=body, raw_ext=_raw(ext))
        future = self._waiting[self._opaque] = asyncio.get_running_loop().create_future()
        self.broker.leader.handle(self, command)
        return await asyncio.wait_for(future, timeout_s)

    def flush(self):
        pass

    def park(self, command):
        command.is_long_poll = True

    def reply(self, command, code=0, ext=None, remark=None, body=b""):
        data = bytes(body) if isinstance(body, (bytes, bytearray, memoryview)) else b"".join(body)
        command.has_response = True
        answer = Command(int(code), command.opaque, 1, remark=remark or "", body=data)
        answer.raw_ext = _raw(ext)
        future = self._waiting.pop(command.opaque, None)
        if future is not None and not future.done():
            future.set_result(answer)

    def reply_raw(self, command, code, ext_json, body=b"", remark=None):
        self.reply(command, code, None, remark, body)

    def reply_error(self, command, error, ext=None):
        if not isinstance(error, DLedgerError):
            self.broker.leader._on_fatal(error)
        code, fields, remark = error_to_response(error)
        self.reply(command, code, {**fields, **(ext or {})}, remark)

    def send_oneway(self, code, ext=None, body=b""):
        self.pushed.append((int(code), dict(ext or {}), bytes(body)))
        return True


def _raw(ext):
    return msgspec.Raw(encode_ext(ext) or b"{}")
