"""Tests of the explanations of why a queue or message has or has not been consumed."""

import pytest
from msgspec.structs import replace

from cli.diagnosis.causes import At, Cause, State
from cli.diagnosis.group_report import report_of
from cli.diagnosis.passed_messages import explain_passed
from cli.diagnosis.reasons import Reasons
from dledger.client.admin.backlogs import GroupStanding, Parts
from dledger.client.admin.inspector import GroupView
from dledger.message import ReceivedMessage
from dledger.model import GroupConfig, MessageQueue
from dledger.offset_history import EVENTS_MAX, EventKind, OffsetEvent, appended, passages
from dledger.remoting.bodies.admin import Failure, ProcessQueueInfo, QueueReport, RunningInfo
from dledger.remoting.bodies.backlogs import (
    Backlog,
    Hold,
    MemberInfo,
    QueueBacklog,
    RefusalInfo,
    TimerInfo,
    TimerList,
    UnackedRange,
)
from dledger.remoting.bodies.clients import ConnectionInfo, ConnectionList, SubscriptionData

NOW = 10_000_000
LONG_AGO = NOW - 600_000
WAITS = QueueBacklog(topic="t", queue_id=0, offset_max=10, offset=4, next_ms=LONG_AGO)
LEASE = UnackedRange(
    offset=4, count=2, bits="5", since_ms=LONG_AGO, until_ms=NOW + 5, client_id="c"
)
POPPED = replace(WAITS, given=8, is_popped=True, out=[LEASE])
CONSUMED = OffsetEvent(EventKind.CONSUMED, 1, detail="*")


def status(
    queue=WAITS, held=None, *, seen_ms=NOW, config=None, topic="t", model="CLUSTERING", **more
):
    """Return the status of a group with one queue. `held` has each member's report, or None."""
    held = held or {}
    members = [MemberInfo(client_id=name, last_seen_ms=seen_ms) for name in held]
    connections = ConnectionList(
        connections=[ConnectionInfo(client_id=name) for name in held],
        subscriptions={topic: SubscriptionData(topic=topic, expression="*")},
        message_model=model,
    )
    return GroupStanding(
        name="g",
        backlogs=Parts({"b": Backlog(now_ms=NOW, members=members, queues=[queue], **more)}),
        config=config,
        connections=connections if held else None,
        held=held,
        retries=Parts({"b": TimerList()}),
    )


def member(properties=None, **report):
    """Return the report of one of our consumers, which has fetched up to offset 8."""
    info = ProcessQueueInfo(commit_offset=4, report=QueueReport(**{"next_offset": 8, **report}))
    return {
        "c": RunningInfo(
            properties=properties or {},
            subscriptions=[SubscriptionData(topic="t", expression="*")],
            queues={MessageQueue("t", "b", 0): info},
        )
    }


def foreign_member(count):
    """Return the report of a RocketMQ consumer that has `count` unfinished messages."""
    info = ProcessQueueInfo(cached_count=count, cached_min=4, cached_max=7, last_consume_ms=NOW)
    return {"c": RunningInfo(queues={MessageQueue("t", "b", 0): info})}


QUOTA = RefusalInfo(at_ms=NOW - 5, text="quota")
FAILURE = Failure(offset=4, count=9, reason="boom", retry_in_ms=5)
QUEUES = {
    "no lag": (status(replace(WAITS, offset=10)), State.DONE, "no lag"),
    "offline": (status(), State.STUCK, "no consumer of the group is online"),
    "hung": (
        status(held=member(in_progress=[(4, 5)], oldest_for_ms=300_000)),
        State.STUCK,
        "has taken it and not finished it, since <9700000> or earlier",
    ),
    "paused": (
        status(held=member({"DL_PAUSED": "true"}, waiting=[(4, 8)])),
        State.STUCK,
        "is paused",
    ),
    "not polling": (status(held=member(waiting=[(4, 8)])), State.STUCK, "has not taken it yet"),
    "ordered": (
        status(
            held=member({"PROP_CONSUMEORDERLY": "true"}, in_progress=[(4, 5)], failures=[FAILURE])
        ),
        State.STUCK,
        "failed 9 times in c with boom; next attempt at <10000005>; consumption is ordered",
    ),
    "denied": (
        status(held=member(next_offset=4, pull_error="no")),
        State.STUCK,
        "pull of c failed: no",
    ),
    "quota": (status(held=foreign_member(0), refusal=QUOTA), State.STUCK, "at <9999995>: quota"),
    "refusal in another topic": (
        status(held=foreign_member(0), refusal=replace(QUOTA, topic="other")),
        State.STUCK,
        "has not fetched",
    ),
    "old refusal": (
        status(held=foreign_member(0), refusal=replace(QUOTA, at_ms=LONG_AGO)),
        State.STUCK,
        "has not fetched",
    ),
    "foreign": (status(held=foreign_member(3)), State.STUCK, "does not report why"),
    "unassigned": (status(held={"c": RunningInfo()}), State.STUCK, "none is assigned this queue"),
    "no report": (status(held={"c": None}), State.UNKNOWN, "does not report which messages"),
    "silent": (status(held={"c": None}, seen_ms=NOW - 90_000), State.STUCK, "no heartbeat since"),
    "other topic": (status(held={"c": RunningInfo()}, topic="u"), State.STUCK, "subscribes to t"),
    "disabled": (
        status(config=GroupConfig(name="g", consume_enable=False)),
        State.STUCK,
        "disabled",
    ),
    "write only": (status(replace(WAITS, is_readable=False)), State.STUCK, "forbids reading"),
    "broadcast": (status(held={"c": None}, model="BROADCASTING"), State.UNKNOWN, "broadcasts"),
    "leased": (status(POPPED, {"c": None}), State.STUCK, "delivered to c at <9400000> and not"),
    "leased at the limit": (
        status(
            replace(POPPED, holds=[Hold("in-flight-limit", "full", is_stuck=True)]), {"c": None}
        ),
        State.STUCK,
        "its lease ends at <10000005>; full",
    ),
    "hold of a newer broker": (
        status(replace(WAITS, holds=[Hold("new", "{why}", is_stuck=True)])),
        State.STUCK,
        "{why}",
    ),
    "offline behind a priority": (
        status(replace(WAITS, holds=[Hold("priority", "urgent")])),
        State.STUCK,
        "no consumer",
    ),
    "lease ended": (
        status(replace(POPPED, out=[replace(LEASE, until_ms=NOW - 5)])),
        State.STUCK,
        "its lease ended at <9999995>; no consumer of the group is online",
    ),
}


def moment(value):
    return f"<{int(value)}>"


@pytest.mark.parametrize("name", QUEUES)
def test_the_state_of_a_queue_is_explained(name):
    group, state, text = QUEUES[name]
    reason = Reasons(group).of_queue("b", group.backlogs.found["b"].queues[0])
    assert reason.state is state
    assert text in reason.to_text(moment)


def message(offset=2, topic="t", physical_offset=1, **properties):
    return ReceivedMessage(
        topic=topic,
        body=b"",
        broker_name="b",
        queue_offset=offset,
        physical_offset=physical_offset,
        store_host="127.0.0.1:1",
        properties={"UNIQ_KEY": "A", **properties},
        store_timestamp_ms=5,
    )


def explain(group, asked=None, **copies):
    view = GroupView(group="g", consumer_offset=4, is_passed=True, **copies)
    return Reasons(group).of_message(asked or message(), view)


def passed(*history, **more):
    return status(replace(WAITS, history=list(history)), **more)


RESET = OffsetEvent(EventKind.RESET, 1, 1, 4)
HISTORIES = {
    "no record": ((), Cause.UNKNOWN),
    "consumed": ((CONSUMED,), Cause.ACKNOWLEDGED),
    "recorded later": ((replace(CONSUMED, start=3),), Cause.UNKNOWN),
    "started": (
        (OffsetEvent(EventKind.STARTED, 1, 0, 3), replace(CONSUMED, start=3)),
        Cause.BEFORE_START,
    ),
    "tag": ((replace(CONSUMED, detail="a || b"),), Cause.FILTERED),
    "sql": ((replace(CONSUMED, detail="x > 1", is_sql=True),), Cause.FILTERED),
    "filter changed later": (
        (CONSUMED, replace(CONSUMED, start=3, detail="a")),
        Cause.ACKNOWLEDGED,
    ),
    "filter changed in flight": (
        (CONSUMED, replace(CONSUMED, delivered=3, detail="a")),
        Cause.UNKNOWN,
    ),
    "reset": ((CONSUMED, RESET), Cause.RESET),
    "reset back and forth": ((CONSUMED, replace(RESET, start=4, end=1), RESET), Cause.ACKNOWLEDGED),
    "skipped": ((CONSUMED, OffsetEvent(EventKind.SKIPPED, 1, 2, 3)), Cause.SKIPPED),
    "time to live": ((replace(CONSUMED, ttl_ms=10),), Cause.UNKNOWN),
    "by hand": ((OffsetEvent(EventKind.UNTRACKED, 1),), Cause.UNKNOWN),
    "newer kind": ((OffsetEvent("teleported", 1),), Cause.UNKNOWN),
}


@pytest.mark.parametrize("name", HISTORIES)
def test_a_passed_message_is_explained_by_the_history(name):
    history, cause = HISTORIES[name]
    assert explain(passed(*history)).cause is cause


def test_a_store_time_in_the_future_does_not_prove_that_no_copy_was_deleted():
    future = message()
    future.store_timestamp_ms = NOW + 1
    assert explain(passed(CONSUMED, copies_deleted_ms=4), future).cause is Cause.UNKNOWN
    assert explain(passed(CONSUMED), future).cause is Cause.ACKNOWLEDGED


def test_an_acknowledgement_needs_proof_that_no_copy_exists():
    assert explain(passed(CONSUMED), unreadable="denied").cause is Cause.UNKNOWN
    assert explain(passed(CONSUMED, copies_deleted_ms=5)).cause is Cause.UNKNOWN
    assert explain(passed(CONSUMED, copies_deleted_ms=4)).cause is Cause.ACKNOWLEDGED
    other = message(topic="%DLQ%g", ORIGIN_MESSAGE_ID="another")
    assert explain(passed(CONSUMED), dead_letters=[other]).cause is Cause.UNKNOWN


def test_what_depends_on_a_silent_broker_group_is_unknown():
    whole = status(replace(WAITS, offset=10, history=[CONSUMED]))
    part = replace(whole, backlogs=Parts(whole.backlogs.found, {"c": "down"}))
    assert (report_of(whole).lag, explain(whole).cause) == (0, Cause.ACKNOWLEDGED)
    assert (report_of(part).lag, explain(part).cause) == (None, Cause.UNKNOWN)
    assert "c did not respond" in report_of(part).notes[0].to_text(moment)


def test_broadcasting_is_known_without_the_list_of_connections():
    report = report_of(status(is_broadcasting=True))
    assert (report.lag, report.lagging) == (None, [])


def test_a_failed_message_shows_its_error():
    timer = TimerInfo(topic="%RETRY%g", deliver_ms=7, reconsume_times=7, reason="down")
    text = explain(passed(CONSUMED), scheduled=[timer]).to_text(moment)
    assert text == "failed 7 times with down; next attempt at <7>"
    letter = message(topic="%DLQ%g", DL_RETRY_REASON="expired")
    text = explain(passed(CONSUMED), dead_letters=[letter]).to_text(moment)
    assert text == "moved to the dead letters at <5>: expired"
    replayed = explain(passed(), dead_letters=[letter], resent=[message(9, physical_offset=2)])
    assert replayed.cause is Cause.REPLAYED


def test_messages_above_the_committed_offset_have_their_own_states():
    group = status(held=member(in_progress=[(4, 5)], waiting=[(7, 8)]))
    causes = [explain(group, message(offset)).cause for offset in (4, 5, 7)]
    assert causes == [Cause.IN_FLIGHT, Cause.ACKNOWLEDGED, Cause.QUEUED]
    assert explain(status(held=foreign_member(3)), message(5)).cause is Cause.UNKNOWN
    popped = replace(POPPED, history=[CONSUMED])
    assert explain(status(popped), message(6)).cause is Cause.IN_FLIGHT
    assert explain(status(popped), message(5)).cause is Cause.UNKNOWN  # its lease may be unlisted
    assert explain(status(replace(popped, checked=5)), message(5)).cause is Cause.ACKNOWLEDGED


def test_a_full_history_never_turns_a_skip_into_an_acknowledgement():
    history = [CONSUMED]
    for offset in range(0, 200, 2):
        history = appended(history, OffsetEvent(EventKind.SKIPPED, 1, offset, offset + 1))
    assert len(history) == EVENTS_MAX
    kinds = [[event.kind for event in passages(history, offset)] for offset in range(200)]
    assert {tuple(each) for each in kinds[::2]} == {(), ("skipped",)}
    assert kinds[-1] == ["consumed"]


def test_user_text_is_not_interpreted_as_a_format_field():
    hostile = "{since}{0}<b>"
    reason = Reasons(status(replace(POPPED, out=[replace(LEASE, client_id=hostile)]))).of_queue(
        "b", replace(POPPED, out=[replace(LEASE, client_id=hostile)])
    )
    values = [value for _, value in reason.pieces() if value is not None]
    assert values[0] == hostile
    assert isinstance(values[1], At)


@pytest.mark.parametrize(("topic", "cause"), [("t", Cause.UNKNOWN), ("other", Cause.ACKNOWLEDGED)])
def test_a_recovered_message_may_have_expired_since_its_first_arrival(topic, cause):
    properties = {"ARRIVE_TIME": f"{topic}@{LONG_AGO}"}
    recovered = ReceivedMessage(topic="t", body=b"", store_timestamp_ms=NOW, properties=properties)
    assert explain_passed(recovered, [replace(CONSUMED, ttl_ms=60_000)], NOW).cause is cause


@pytest.mark.parametrize(("stored_ms", "is_qualified"), [(5, True), (15, False)])
def test_a_filtered_message_may_have_been_consumed_with_an_earlier_filter(stored_ms, is_qualified):
    history = [CONSUMED, OffsetEvent(EventKind.CONSUMED, 10, detail="A")]
    message = ReceivedMessage(topic="t", body=b"", queue_offset=1, store_timestamp_ms=stored_ms)
    reason = explain_passed(message, history, NOW)
    assert reason.cause is (Cause.UNKNOWN if is_qualified else Cause.FILTERED)
    assert ("earlier filter may have matched it" in reason.text) == is_qualified


def test_a_cancelled_job_is_not_consumed_by_a_later_period():
    cancelled = OffsetEvent(EventKind.DISCARDED, 1, 3, 4, detail="cancelled")
    history = [cancelled, OffsetEvent(EventKind.CONSUMED, 2, 0, detail="*")]
    assert passages(history, 3) == [cancelled]
    assert passages(history, 2) == history[1:]


@pytest.mark.parametrize(
    ("resets", "cause"),
    [
        ([(2, 0)], Cause.UNKNOWN),  # the job may have been running beyond the committed offset
        ([(9, 0)], Cause.UNKNOWN),
        ([(2, 9), (9, 0)], Cause.UNKNOWN),
        ([(9, 4)], Cause.SKIPPED),
    ],
)
def test_a_reset_to_an_earlier_offset_may_have_revived_a_cancelled_job(resets, cause):
    history = [CONSUMED, OffsetEvent(EventKind.DISCARDED, 2, 3, 4, detail="cancelled")]
    history += [OffsetEvent(EventKind.RESET, 3, start, end) for start, end in resets]
    history.append(replace(CONSUMED, at_ms=4, start=resets[-1][1]))
    reason = explain_passed(ReceivedMessage(topic="t", body=b"", queue_offset=3), history, NOW)
    assert reason.cause is cause
    assert "cancelled" in [value for _, value in reason.pieces()]
