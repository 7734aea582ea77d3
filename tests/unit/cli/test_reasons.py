"""Tests of the explanations of why a queue or message has not been consumed."""

import pytest

from cli.diagnosis.reasons import At, Reasons, State
from dledger.client.admin.backlogs import GroupStanding, Parts
from dledger.client.admin.inspector import GroupView
from dledger.message import ReceivedMessage
from dledger.model import GroupConfig, MessageQueue
from dledger.remoting.bodies import ConnectionInfo, ConnectionList, SubscriptionData
from dledger.remoting.bodies.admin import ProcessQueueInfo, RunningInfo
from dledger.remoting.bodies.backlogs import (
    Backlog,
    MemberInfo,
    QueueBacklog,
    TimerInfo,
    TimerList,
    UnackedRange,
)

NOW = 10_000_000
LONG_AGO = NOW - 600_000
PLACE = MessageQueue("t", "b", 0)
WAITS = QueueBacklog(topic="t", queue_id=0, offset_max=10, offset=4, next_ms=LONG_AGO)


def consumer_status(
    queue=WAITS, *, seen_ms=NOW, held=None, config=None, tags="*", topic="t", timers=()
):
    """Return the status of a consumer group with one queue.

    `held` maps each member to its running info, or to None if it does not respond.
    """
    held = {} if held is None else held
    members = [MemberInfo(client_id=name, last_seen_ms=seen_ms) for name in held]
    wanted = {topic: SubscriptionData(topic=topic, expression=tags)}
    online = [ConnectionInfo(client_id=name) for name in held]
    return GroupStanding(
        name="g",
        backlogs=Parts({"b": Backlog(now_ms=NOW, members=members, queues=[queue])}),
        config=config,
        connections=ConnectionList(connections=online, subscriptions=wanted) if held else None,
        held=held,
        retries=Parts({"b": TimerList(timers=list(timers))}),
    )


def assigned_info(count, *, last_ms=0):
    """Return the running info of a member that is assigned the queue."""
    info = ProcessQueueInfo(cached_count=count, last_consume_ms=last_ms)
    return RunningInfo(queues={PLACE: info})


def popped(**changes):
    run = UnackedRange(
        offset=4, count=2, bits="5", since_ms=LONG_AGO, until_ms=NOW + 5, client_id="c"
    )
    return QueueBacklog(
        topic="t",
        queue_id=0,
        offset_max=10,
        offset=4,
        next_ms=LONG_AGO,
        given=8,
        is_popped=True,
        out=[run],
        **changes,
    )


FORBIDDEN = GroupConfig(name="g", consume_enable=False)
CASES = [
    pytest.param(
        consumer_status(QueueBacklog(topic="t", queue_id=0, offset_max=4, offset=4)),
        (State.DONE, "nothing waits"),
        id="nothing",
    ),
    pytest.param(consumer_status(), (State.STUCK, "no member of the group is online"), id="nobody"),
    pytest.param(
        consumer_status(held={"c": assigned_info(3, last_ms=NOW - 1000)}),
        (State.MOVING, "being processed since <9999000> by c"),
        id="at work",
    ),
    pytest.param(
        consumer_status(held={"c": assigned_info(3)}),
        (State.STUCK, "being processed since <9400000> by c"),
        id="at work for long",
    ),
    pytest.param(
        consumer_status(held={"c": assigned_info(0)}),
        (State.STUCK, "c has this queue but has not fetched the message"),
        id="not fetched",
    ),
    pytest.param(
        consumer_status(held={"c": RunningInfo()}),
        (State.STUCK, "no member owns this queue, though one is online"),
        id="unowned",
    ),
    pytest.param(
        consumer_status(held={"c": None}, seen_ms=NOW - 90_000),
        (State.STUCK, "no member reads this queue; c is silent since <9910000>"),
        id="silent",
    ),
    pytest.param(
        consumer_status(held={"c": RunningInfo()}, topic="other"),
        (State.STUCK, "no member that is online subscribes to this topic"),
        id="other topic",
    ),
    pytest.param(
        consumer_status(held={"c": assigned_info(1)}, config=FORBIDDEN),
        (State.STUCK, "this group is not allowed to consume"),
        id="forbidden",
    ),
    pytest.param(
        consumer_status(popped(), held={"c": None}),
        (
            State.STUCK,
            (
                "being processed since <9400000> by c; "
                "given to somebody else at <10000005> unless it is done by then"
            ),
        ),
        id="popped",
    ),
]


def moment(value):
    return f"<{int(value)}>"


@pytest.mark.parametrize(("group", "expected"), CASES)
def test_the_state_of_a_queue_is_explained(group, expected):
    reason = Reasons(group).of_queue("b", group.backlogs.found["b"].queues[0])
    assert (reason.state, reason.to_text(moment)) == expected


def message(offset=4, **properties):
    return ReceivedMessage(
        topic="t",
        body=b"",
        broker_name="b",
        queue_id=0,
        queue_offset=offset,
        physical_offset=1,
        properties={"UNIQ_KEY": "A", **properties},
        store_timestamp_ms=5,
        reconsume_times=3,
    )


def view(*, passed=False, retries=(), letters=()):
    return GroupView(
        group="g",
        consumer_offset=4,
        is_passed=passed,
        retries=list(retries),
        dead_letters=list(letters),
    )


def test_the_outcome_of_a_message_is_explained():
    timer = TimerInfo(topic="%RETRY%g", deliver_ms=7, unique_key="A", reconsume_times=7)

    def text(group, seen, asked=None):
        return Reasons(group).of_message(asked or message(), seen).to_text(moment)

    assert text(consumer_status(held={"c": assigned_info(0)}), view(passed=True)) == "consumed"
    assert text(consumer_status(), view(passed=True)) == "passed: consumed, or left out by its tag"
    assert text(consumer_status(timers=[timer]), view(passed=True)) == (
        "failed 7 times, and comes again at <7>"
    )
    assert text(consumer_status(), view(letters=[message()])) == (
        "among the dead letters since <5>; it failed too often, or was given up"
    )
    assert text(
        consumer_status(held={"c": assigned_info(0)}, tags="a || b"), view(passed=True)
    ) == ("left out: the group wants a || b only, and its tag is none")
    assert text(consumer_status(), view(), message(6)) == (
        "2 messages are before it in its queue, and the first of them: "
        "no member of the group is online"
    )
    assert text(consumer_status(popped()), view(), message(5)) == (
        "consumed; earlier messages of its queue are not done yet"
    )
    assert text(consumer_status(popped()), view(), message(6)).startswith("being processed since")


def test_user_text_is_not_interpreted_as_a_format_field():
    hostile = "{since}{0}<b>"
    reason = Reasons(consumer_status(held={hostile: assigned_info(0)})).of_queue("b", WAITS)
    assert reason.to_text(moment).startswith(hostile)
    assert [value for _, value in reason.pieces() if value is not None] == [hostile]


def test_timestamp_fields_have_their_own_type():
    reason = Reasons(consumer_status(held={"c": assigned_info(3)})).of_queue("b", WAITS)
    assert isinstance(reason.fields["since"], At)


def test_a_dead_letter_shows_the_reason_given_by_its_consumer():
    letter = message(DL_RETRY_REASON="the card has expired")
    assert Reasons(consumer_status()).of_message(message(), view(letters=[letter])).to_text(
        moment
    ) == ("among the dead letters since <5>; its consumer said: the card has expired")
