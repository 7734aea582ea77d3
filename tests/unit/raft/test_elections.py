"""Raft elections: late responses, process pauses and load must not depose a leader."""

from __future__ import annotations

import asyncio
import random

import pytest

from dledger.raft.pysyncobj_adapter import CANDIDATE, FOLLOWER, LEADER
from tests.support.clocks import ManualClock
from tests.support.one_replica import Message, OurReplica
from tests.support.raft_group import RaftGroup
from tests.support.virtual_loop import run_virtual


class SlowClock(ManualClock):
    """Clock that simulates a process pause before each reading."""

    pause_s = 0.0

    def monotonic(self) -> float:
        self.advance(self.pause_s)
        return super().monotonic()


def follower_without_leader() -> OurReplica:
    """Return a replica that has just sent pre-vote requests."""
    replica = OurReplica()
    replica.append("b", 1, (1, 0), [(2, 1, b"\x10")])
    replica.clock.advance(0.7)
    replica.tick()
    assert sent_messages(replica, "pre_vote")
    return replica


def sent_messages(replica: OurReplica, type_: str) -> list[Message]:
    return [message for _, message in replica.sent if message["type"] == type_]


def grant(replica: OurReplica, peer: str, **more: int) -> None:
    term = replica.engine.current_term
    answer = {"term": term + 1, "current_term": term, "granted": True}
    answer["round"] = sent_messages(replica, "pre_vote")[-1]["round"]
    replica.receive(peer, {"type": "pre_vote_response", **answer, **more})


def test_a_grant_counts_only_while_the_leader_is_silent() -> None:
    replica = follower_without_leader()
    replica.append("b", 1, (1, 0))
    grant(replica, "c")
    assert replica.engine.current_term == 1
    assert not sent_messages(replica, "request_vote")


def test_a_grant_counts_only_for_its_own_pre_vote_round() -> None:
    replica = follower_without_leader()
    [first, _] = sent_messages(replica, "pre_vote")
    replica.append("b", 1, (1, 0))
    replica.clock.advance(0.7)
    replica.tick()
    second = sent_messages(replica, "pre_vote")[-1]
    grant(replica, "c", round=first["round"])
    assert not sent_messages(replica, "request_vote")
    grant(replica, "c", round=second["round"])
    assert sent_messages(replica, "request_vote")


def test_a_pause_in_the_middle_of_a_tick_skips_no_pre_vote() -> None:
    replica = OurReplica()
    replica.append("b", 1, (1, 0))
    replica.sent.clear()
    clock = SlowClock(monotonic=replica.get("raftElectionDeadline") - 0.001)
    clock.pause_s = 0.0006
    replica.engine._clock = clock
    replica.tick()
    replica.tick()
    assert sent_messages(replica, "pre_vote")
    assert not sent_messages(replica, "request_vote")


@pytest.mark.parametrize("pause_s", [0.08, 5.0])
def test_a_pause_in_the_middle_of_a_proposal_does_no_harm(pause_s: float) -> None:
    replica = OurReplica()
    replica.lead()
    last = replica.log()[-1][0]
    clock = SlowClock(monotonic=replica.clock.monotonic())
    clock.pause_s = pause_s
    replica.engine._clock = clock
    replica.propose(b"x")
    assert replica.log()[-1] == (last + 1, replica.engine.current_term)
    assert replica.engine.role == LEADER


def test_a_late_pre_vote_does_not_depose_the_leader() -> None:
    async def main() -> None:
        group = RaftGroup(3)
        await group.start()
        await group.put(b"x")
        leader = await group.serving_leader()
        asking, late = (name for name in group.ids if name != leader.replica_id)
        term = leader.term
        await asyncio.sleep(1)
        group.pause(leader.replica_id)
        await asyncio.sleep(0.02)
        group.pause(late)
        await group.wait(lambda: group.nodes[asking]._engine._pre_votes is not None, poll_s=0.001)
        await asyncio.sleep(0.01)
        group.resume(leader.replica_id)
        for number in range(20):
            await group.put(b"%d" % number)
            await asyncio.sleep(0.1)
        group.resume(late)
        await asyncio.sleep(1)
        assert (leader.is_serving, leader.term) == (True, term)
        await group.stop()

    run_virtual(main())


@pytest.mark.parametrize(("who", "pause_s"), [("followers", 0.7), ("all", 0.7), ("all", 5.0)])
def test_paused_followers_do_not_time_out_the_leader(who: str, pause_s: float) -> None:
    """The two followers form a majority and could elect a new leader."""

    async def main() -> None:
        group = RaftGroup(3)
        await group.start()
        leader = await group.serving_leader()
        stopped = [name for name in group.ids if who == "all" or name != leader.replica_id]
        term = leader.term
        for offset_s in (0.0, 0.01, 0.02, 0.03, 0.04, 0.05, 0.06, 0.07):  # heartbeat phase
            await asyncio.sleep(0.5 + offset_s)
            group.pause(*stopped)
            await asyncio.sleep(pause_s)
            group.resume(*stopped)
        await group.put(b"x")
        assert (leader.is_serving, leader.term) == (True, term)
        await group.stop()

    run_virtual(main())


def test_leadership_is_stable_on_an_overloaded_machine() -> None:
    """Pause each follower repeatedly and independently for up to 0.6 s."""

    async def main() -> None:
        group = RaftGroup(3)
        await group.start()
        leader = await group.serving_leader()
        chance = random.Random(1)

        async def hold_up(replica: str) -> None:
            while group.loop.time() < end:
                await asyncio.sleep(chance.expovariate(1 / 0.3))
                group.pause(replica)
                await asyncio.sleep(chance.uniform(0.05, 0.6))
                group.resume(replica)

        end = group.loop.time() + 60
        term = leader.term
        await asyncio.gather(*(hold_up(r) for r in group.ids if r != leader.replica_id))
        assert (leader.is_serving, leader.term) == (True, term)
        await group.stop()

    run_virtual(main())


@pytest.mark.parametrize("pause_s", [0.0, 2.0])
def test_a_pause_does_not_delay_detection_of_a_dead_leader(pause_s: float) -> None:
    async def main() -> None:
        group = RaftGroup(3)
        await group.start()
        leader = await group.serving_leader()
        followers = [name for name in group.ids if name != leader.replica_id]
        await asyncio.sleep(1)
        group.network.isolate(leader.replica_id)  # no connection is reset
        group.pause(*followers)
        await asyncio.sleep(pause_s)
        group.resume(*followers)
        began = group.loop.time()
        await group.wait(lambda: any(group.nodes[name].is_serving for name in followers))
        assert group.loop.time() - began < 1.0
        await group.stop()

    run_virtual(main())


def test_a_candidate_follows_a_leader_of_its_term() -> None:
    replica = follower_without_leader()
    grant(replica, "c")
    assert replica.engine.role == CANDIDATE
    replica.append("c", replica.engine.current_term, (1, 0))
    assert replica.engine.role == FOLLOWER


def test_pre_vote_is_not_resent_on_every_tick() -> None:
    replica = follower_without_leader()
    replica.tick()
    replica.tick()
    assert len(sent_messages(replica, "pre_vote")) == 2, "one for each of the others"


def test_a_vote_is_persisted_before_it_is_sent_and_granted_once() -> None:
    replica = OurReplica()
    question = {"type": "request_vote", "term": 3, "last_log_index": 9, "last_log_term": 2}
    told_before: list[int] = []
    save = replica.memory_log.save_vote

    def note(term: int, voted_for: str | None) -> None:
        told_before.append(len(replica.sent))
        save(term, voted_for)

    replica.memory_log.save_vote = note  # type: ignore[method-assign]
    for peer in ("c", "b", "c"):
        replica.receive(peer, question)
    assert replica.sent == [("c", {"type": "response_vote", "term": 3})]
    assert replica.memory_log.votes[-1] == (3, "c")
    assert set(told_before) == {0}


def test_a_replica_with_an_empty_log_needs_every_pre_vote() -> None:
    """Otherwise two emptied replicas would start a second history beside the third."""
    replica = OurReplica()
    replica.clock.advance(0.7)
    replica.tick()
    grant(replica, "b")
    assert not sent_messages(replica, "request_vote")
    grant(replica, "c")
    assert sent_messages(replica, "request_vote")
