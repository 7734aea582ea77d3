"""The ledger accepts what the guarantees allow, and each of its rules can fail."""

import math
from dataclasses import replace

import pytest

from jepsen_tests.sim.application.ledger.journal import (
    Copy,
    Delivery,
    Diagnosis,
    Explanation,
    Exported,
    Failure,
    Journal,
    Labels,
    LagReport,
    Operation,
    Position,
    Removal,
    Seek,
    Sent,
    Setting,
)
from jepsen_tests.sim.application.ledger.rewind import rewind
from jepsen_tests.sim.application.ledger.rules import violations
from jepsen_tests.sim.application.ledger.switches import stored_ids, void_lost
from jepsen_tests.sim.application.scenario import Cluster, ForceSwitch, Group, Scenario, Topic

BACKLOG_ERROR = "its backlog of 2 plus 1 would exceed backlog.messages.max = 2"


class Story:
    """A journal for the topic `t` with a retention of 10 s, and the consumer group `g`."""

    def __init__(self, kind="push", policy=(), has_tasks=False, cluster=(), topic=(), **group):
        scenario = Scenario(
            seed=0,
            seconds=1.0,
            cluster=Cluster(retention_s=10.0, **dict(cluster)),
            topics=(Topic(name="t", has_tasks=has_tasks, **dict(topic)),),
            groups=(Group(name="g", kind=kind, members=(("t",),), **group),),
            steps=(),
        )
        self.journal = Journal(scenario, lambda: 100.0)
        for name, value in dict(policy).items():
            self.journal.settings("t", name)[:] = [Setting(value=value, begin_s=-math.inf)]

    def send(self, name, at_s=1.0, *, offset=None, **details):
        details = {"kind": "single", "status": "acknowledged", "end_s": at_s} | details
        self.journal.sent[name] = Sent(id=name, topic="t", begin_s=at_s, bodies=[b"x"], **details)
        return None if offset is None else self.store(name, offset, at_s)

    def store(self, name, offset, at_s, topic="t", queue_id=0):
        position = Position("broker-a", topic, queue_id, offset)
        copy = Copy(id=name, position=position, body=b"x", size_bytes=1, seen_s=at_s)
        self.journal.copies[name].append(copy)
        return copy

    def deliver(self, copy, at_s=2.0, **details):
        details = {"body": b"x", "tag": "", "processed_s": at_s, "end_s": at_s} | details
        self.journal.deliveries["g", copy.id].append(
            Delivery(group="g", id=copy.id, position=copy.position, begin_s=at_s, **details)
        )

    def operate(self, action, at_s, **details):
        operation = Operation(action=action, begin_s=at_s, end_s=at_s, done_s=at_s, **details)
        self.journal.operations.append(operation)

    @property
    def broken(self):
        return [rule for rule, _ in violations(self.journal)]


def deleted(at_s, **details):
    return Removal(at_s=at_s, cause="retention", **details)


def test_a_message_is_owed_until_it_is_processed():
    story = Story()
    copy = story.send("m", offset=0)
    story.deliver(copy, processed_s=math.inf)
    assert story.broken == ["delivered"]
    story.deliver(copy, 3.0)
    assert story.broken == []


def test_an_acknowledged_message_must_be_stored_and_a_refused_one_must_not():
    story = Story()
    story.send("lost")
    story.deliver(story.send("invented", offset=0, status="refused"))
    assert story.broken == ["refused", "stored", "delivered"]


@pytest.mark.parametrize(
    ("troubles", "ends", "broken"),
    [
        (["snoozed"], 0, ["dead-letters"]),
        (["snoozed", "failed"], 0, []),
        (["crashed"], 1, ["dead-letters"]),
        (["killed", "killed"], 2, []),
    ],
)
def test_a_workers_dead_letter_needs_a_failure_or_a_second_crash(troubles, ends, broken):
    story = Story("simple", automatic="handler", retry_max=0)
    copy = story.send("m", offset=0)
    for at_s, trouble in enumerate(troubles, 2):
        story.deliver(copy, at_s, processed_s=math.inf, troubles={trouble})
    story.journal.ends["g"] = ends
    story.store("m", 0, 9.0, "%DLQ%g")
    assert story.broken == broken


def test_a_cancellation_ends_its_job_and_no_other():
    story = Story("simple")
    cancelled, other = story.send("m", offset=0), story.send("other", offset=1)
    story.operate("cancel", 2.0, group="g", key="m", letter=cancelled.position)
    story.operate("cancel", 2.0, group="g")  # of all waiting jobs
    assert story.broken == ["delivered"]
    story.deliver(other, 3.0)
    assert story.broken == []
    story.deliver(cancelled, 3.0, requested_s=2.5)
    assert story.broken == ["cancel"]


@pytest.mark.parametrize(("at_s", "broken"), [(3.0, ["pause"]), (5.0, [])])
def test_a_paused_group_gets_nothing(at_s, broken):
    story = Story()
    story.operate("pause", 0.5, group="g")
    story.operate("resume", 4.0, group="g")
    story.deliver(story.send("m", offset=0), at_s)
    assert story.broken == broken


@pytest.mark.parametrize(("exit_s", "broken"), [(2.1, []), (9.0, ["succeeds-once"])])
def test_a_job_succeeds_again_only_if_its_success_may_be_lost(exit_s, broken):
    story = Story("simple", automatic="handler")
    story.deliver(copy := story.send("m", offset=0), exit_s=exit_s)
    story.deliver(copy, 5.0)
    assert story.broken == broken


@pytest.mark.parametrize(("end_s", "broken"), [(3.0, []), (3.5, ["time-limit"])])
def test_a_handler_ends_at_its_time_limit(end_s, broken):
    story = Story(timeout_s=1.0)
    story.deliver(story.send("m", offset=0), end_s=end_s)
    assert story.broken == broken


def test_an_altered_body_is_found():
    story = Story()
    story.deliver(story.send("m", offset=0), body=b"y")
    assert story.broken == ["intact"]


@pytest.mark.parametrize(("at_s", "broken"), [(10.0, ["retention"]), (11.0, [])])
def test_retention_excuses_only_a_message_that_is_old_enough(at_s, broken):
    story = Story()
    story.send("m", offset=0).removal = deleted(at_s)
    assert story.broken == broken


@pytest.mark.parametrize("excuse", ["", "short disk", "abandoned", "release"])
def test_retention_does_not_excuse_an_unfinished_job(excuse):
    story = Story("simple")
    copy = story.send("m", offset=0)
    story.deliver(copy, processed_s=math.inf)
    copy.removal = deleted(20.0)
    if excuse == "short disk":
        story.journal.short_disks["broker-a"].append(19.0)
    elif excuse == "abandoned":
        story.operate("skip-time", 3.0, seconds=7 * 86_400.0)
    elif excuse:
        story.operate(excuse, 3.0, topic="t", group="g")
    assert story.broken == ([] if excuse else ["retention"])


@pytest.mark.parametrize(
    ("start", "is_kept", "broken"),
    [(None, True, ["delivered"]), (None, False, []), ("latest", True, [])],
)
def test_the_first_group_of_a_kept_topic_is_owed_earlier_messages(start, is_kept, broken):
    story = Story(policy={"keep_until_consumed": is_kept}, consume_from=start)
    story.send("m", offset=0)
    story.journal.starts["g", "t"].append(5.0)
    assert story.broken == broken


def test_skipped_time_counts_toward_the_age():
    story = Story()
    story.send("m", offset=0).removal = deleted(3.0)
    story.operate("skip-time", 2.0, seconds=3600.0)
    assert story.broken == []


def test_retention_does_not_excuse_a_message_that_the_group_had_skipped():
    story = Story()
    story.send("m", offset=0).removal = deleted(20.0, offsets={"g": 1})
    assert story.broken == ["delivered"]


@pytest.mark.parametrize(("removed_bytes", "broken"), [(100_000, []), (900_000, ["retention"])])
def test_the_size_limit_deletes_only_its_excess(removed_bytes, broken):
    story = Story(cluster={"retention_bytes": 1_000_000})
    removal = deleted(2.0, log_bytes=1_050_000, removed_bytes=removed_bytes)
    story.send("m", offset=0).removal = removal
    assert story.broken == broken


@pytest.mark.parametrize(("is_released", "broken"), [(False, ["delivered"]), (True, [])])
def test_a_kept_topic_waits_for_a_group_until_it_is_released(is_released, broken):
    story = Story(policy={"keep_until_consumed": True})
    story.deliver(story.send("first", offset=0))
    copy = story.send("second", 3.0, offset=1)
    copy.passed_s["another group"], copy.removal = 4.0, deleted(50.0)
    if is_released:
        story.operate("release", 30.0, topic="t", group="g")
    assert story.broken == broken


@pytest.mark.parametrize(("is_task", "broken"), [(True, ["retention"]), (False, [])])
def test_a_task_is_kept_without_a_setting(is_task, broken):
    story = Story(has_tasks=True)
    story.send("m", offset=0, is_task=is_task).removal = deleted(50.0)
    assert story.broken == broken


@pytest.mark.parametrize(("passed_s", "broken"), [(5.0, ["delivered"]), (6.0, [])])
def test_a_group_may_pass_a_message_only_after_its_time_to_live(passed_s, broken):
    story = Story()
    story.send("m", offset=0, ttl_s=5.0).passed_s["g"] = passed_s
    assert story.broken == broken


def test_an_expired_message_must_become_a_dead_letter_if_the_topic_says_so():
    story = Story(policy={"ttl_s": 5.0, "dead_letter_expired": True})
    story.send("m", offset=0).passed_s["g"] = 9.0
    assert story.broken == ["delivered"]
    story.store("m", 0, 9.0, "%DLQ%g")
    assert story.broken == []


def test_a_group_that_starts_late_must_not_get_an_expired_message():
    story = Story()
    story.deliver(story.send("m", offset=0, ttl_s=5.0), 20.0, started_s=19.0)
    assert story.broken == ["not-expired"]


def test_a_dead_letter_needs_its_failures_and_is_owed_again_after_a_replay():
    story = Story(retry_max=0)
    copy, letter = story.send("m", offset=0), story.store("m", 0, 3.0, "%DLQ%g")
    assert story.broken == ["dead-letters"]
    story.deliver(copy, processed_s=math.inf)
    assert story.broken == []
    story.operate("replay-group", 4.0, group="g", letter=letter.position)
    assert story.broken == ["delivered"]


def test_a_reset_to_the_earliest_offset_must_deliver_again():
    story = Story()
    story.deliver(story.send("m", offset=0))
    story.operate("reset-earliest", 3.0, topic="t", group="g")
    assert story.broken == ["delivered"]


@pytest.mark.parametrize(("skipped_s", "broken"), [(3600.0, ["once"]), (86_400.0, [])])
def test_an_id_is_stored_once_within_its_window(skipped_s, broken):
    story = Story()
    story.deliver(story.send("m", offset=0, kind="dedup-id"))
    story.operate("skip-time", 3.0, seconds=skipped_s)
    story.store("m", 1, 4.0)
    assert story.broken == broken


def test_a_delayed_message_must_not_come_early():
    story = Story()
    story.send("m", delay_s=5.0)
    story.deliver(story.store("m", 0, 5.9), 6.0)
    assert story.broken == ["not-early"]


def test_messages_of_one_key_must_be_stored_and_processed_in_order():
    story = Story("ordered")
    first = story.send("first", offset=1, sequence="key")
    second = story.send("second", offset=0, sequence="key")
    story.deliver(first, 2.0)
    story.deliver(second, 3.0)
    assert story.broken == ["queue-order", "delivery-order"]


@pytest.mark.parametrize(("acknowledged_s", "broken"), [(2.0, ["backlog-refusals"]), (9.5, [])])
def test_acknowledged_messages_do_not_count_as_backlog(acknowledged_s, broken):
    story = Story("simple", policy={"backlog_messages_max": 2})
    for offset in range(2):
        story.deliver(story.send(f"m{offset}", offset=offset), acknowledged_s=acknowledged_s)
    story.send("refused", 10.0, status="refused", error=BACKLOG_ERROR)
    assert story.broken == broken


@pytest.mark.parametrize(("delivered_s", "broken"), [(2.5, []), (9.0, ["backlog-limit"])])
def test_a_topic_accepts_nothing_beyond_its_backlog_limit(delivered_s, broken):
    story = Story(policy={"backlog_messages_max": 2})
    for offset in range(3):
        story.deliver(story.send(f"m{offset}", 1.0 + offset, offset=offset), delivered_s + offset)
    assert story.broken == broken


@pytest.mark.parametrize(("is_deleted", "broken"), [(False, []), (True, ["id-refusals"])])
def test_the_ids_of_a_deleted_topic_do_not_count(is_deleted, broken):
    story = Story(cluster={"ids_max": 1})
    copy = story.send("m", offset=0, kind="dedup-id")
    story.deliver(copy)
    if is_deleted:
        copy.removal = Removal(at_s=3.0, cause="topic-deleted")
        story.operate("delete-topic", 3.0, topic="t")
    error = "limits.dedup_ids_max = 1 is reached"
    failures = [Failure(5.0, 5.0, error)]
    story.send("refused", 5.0, kind="dedup-id", status="refused", failures=failures)
    assert story.broken == broken


@pytest.mark.parametrize(("retired", "broken"), [("broker-a", []), ("broker-b", ["once"])])
def test_a_retirement_excuses_duplicates_only_of_what_it_can_have_moved(retired, broken):
    story = Story()
    story.deliver(story.send("m", offset=0))
    story.store("m", 1, 4.0)
    story.operate("retire", 3.0, broker_name=retired)
    assert story.broken == broken


@pytest.mark.parametrize(
    ("cause", "broken"),
    [("Dead letter", ["explain"]), ("Filtered out", ["explain"]), ("Acknowledged", [])],
)
def test_an_explanation_must_agree_with_the_facts(cause, broken):
    story = Story()
    story.deliver(story.send("m", offset=0))
    claim = Explanation(group="g", id="m", cause=cause, text="", begin_s=5.0, end_s=5.0)
    story.journal.explanations.append(claim)
    assert story.broken == broken


@pytest.mark.parametrize(
    ("quota", "raised_s", "broken"),
    [
        ("delivery_messages_per_second", 9.0, []),
        ("delivery_messages_per_second", 2.0, ["explain"]),
        ("stored_bytes", 9.0, ["explain"]),
    ],
)
def test_an_explanation_may_blame_only_a_quota_that_is_in_effect(quota, raised_s, broken):
    story = Story(cluster={"team_quota": quota})
    story.deliver(story.send("m", offset=0), 8.0)
    story.operate("raise-team-quota", raised_s)
    text = "a quota limits the deliveries: team a: delivery_messages_per_second = 8 is used up"
    claim = Explanation(group="g", id="m", cause="Refused", text=text, begin_s=5.0, end_s=5.0)
    story.journal.explanations.append(claim)
    assert story.broken == broken


@pytest.mark.parametrize(
    ("has_blocks", "skipped_s", "broken"),
    [(True, 2.9, []), (True, 1.5, ["dead-letters"]), (False, 2.9, ["dead-letters"])],
)
def test_skipped_time_repeats_only_a_dead_letter_that_a_client_is_storing(
    has_blocks, skipped_s, broken
):
    story = Story("simple", retry_max=0, has_blocks=has_blocks)
    story.deliver(story.send("m", offset=0), processed_s=math.inf)
    story.operate("skip-time", skipped_s, seconds=7200.0)
    for offset in range(2):
        story.store("m", offset, 3.0, topic="%DLQ%g")
    assert story.broken == broken


@pytest.mark.parametrize(("skipped_s", "is_allowed"), [(2.5, True), (0.5, False)])
def test_time_that_is_skipped_during_a_handler_uses_up_an_attempt(skipped_s, is_allowed):
    story = Story("simple", retry_max=1, automatic="handler")
    story.deliver(story.send("m", offset=0), 2.0, processed_s=math.inf, end_s=2.9)
    story.operate("skip-time", skipped_s, seconds=7200.0)
    story.operate("skip-time", 2.7, seconds=7200.0)  # one crash never makes a dead letter
    story.store("m", 0, 3.0, topic="%DLQ%g")
    assert ("dead-letters" not in story.broken) == is_allowed


def test_doctor_must_report_a_topic_that_refuses_sends():
    story = Story(policy={"backlog_messages_max": 0})
    error = "its backlog of 0 plus 1 would exceed backlog.messages.max = 0"
    story.send("refused", 10.0, status="refused", error=error, failures=[Failure(7.0, 10.0, error)])
    story.journal.diagnoses.append(Diagnosis(begin_s=8.5, problems=[]))
    assert story.broken == ["doctor"]


def test_a_restore_must_bring_back_what_was_stored_and_voids_what_came_later():
    story = Story()
    early = story.send("early", offset=0)
    story.deliver(early, 6.0)
    story.send("late", 7.0, offset=1)
    story.operate("restore", 8.0)
    rewind(story.journal, 5.0, 5.0, outbox=())
    assert story.broken == ["retention"]
    early.removal = None  # the census has found it
    assert story.broken == ["delivered"]
    story.deliver(early, 9.0)
    assert story.broken == []


@pytest.mark.parametrize(
    ("group", "running", "broken"),
    [
        ({"kind": "push"}, ["g"], ["delivered"]),
        ({"kind": "pull"}, [], ["delivered"]),
        ({"kind": "pull"}, ["g"], []),
        ({"kind": "pull", "keeps_offsets": True}, [], []),
        ({"kind": "broadcasting"}, [], []),
    ],
)
def test_a_restore_takes_back_all_consumers_without_their_own_position(group, running, broken):
    story = Story(**group)
    story.deliver(copy := story.send("m", offset=0), 6.0)
    story.operate("restore", 8.0)
    rewind(story.journal, 5.0, 5.0, outbox=(), running=running)
    copy.removal = None
    assert story.broken == broken


def test_a_consumer_with_its_own_position_is_owed_what_a_restore_stores_again():
    story = Story("pull", keeps_offsets=True)
    story.send("m", delay_s=5.0)
    story.deliver(story.store("m", 0, 6.0), 6.5)
    story.operate("restore", 8.0)
    rewind(story.journal, 5.0, 5.0, outbox=(), running=["g"])
    story.store("m", 0, 9.0)
    assert story.broken == ["delivered"]


@pytest.mark.parametrize(("offset", "broken"), [(0, ["offset-reused"]), (10**15, [])])
def test_an_offset_names_one_message(offset, broken):
    story = Story()
    story.journal.named[Position("broker-a", "t", 0, 0)].add("lost")
    story.journal.named[Position("broker-a", "t", 0, offset)].add("new")
    assert story.broken == broken


@pytest.mark.parametrize(
    ("found", "deleted_s", "broken"),
    [("m", 30.0, []), ("next", 30.0, ["seek"]), ("next", 15.0, [])],
)
def test_a_seek_finds_its_message_while_that_is_stored(found, deleted_s, broken):
    story = Story("pull")
    story.deliver(copy := story.send("m", offset=0))
    copy.removal = deleted(deleted_s)
    story.journal.seeks.append(Seek(copy.position, "m", 2.0, found, 20.0))
    assert story.broken == broken


def test_an_ordered_consumer_must_finish_a_message_before_it_gets_the_next():
    story = Story("ordered")
    story.deliver(story.send("first", offset=0), 2.0, processed_s=4.0)
    story.deliver(story.send("second", offset=1), 3.0)
    assert story.broken == ["delivery-order"]


def test_a_key_keeps_its_queue_and_reaches_the_handler():
    story = Story()
    story.deliver(story.send("first", offset=0, key="k", sequence="k"), key="k")
    story.send("second", key="k", sequence="k")
    story.deliver(second := story.store("second", 0, 1.0, queue_id=1), key="k")
    assert story.broken == ["one-queue"]
    story.deliver(second)
    assert story.broken == ["intact"]


def test_a_long_delay_does_not_excuse_a_duplicate():
    story = Story()
    story.journal.drain_s = 8.0
    story.send("m", delay_s=86_400.0)
    story.operate("skip-time", 9.0, seconds=86_400.0)
    story.deliver(story.store("m", 0, 10.0), 11.0)
    story.store("m", 1, 10.0)
    assert story.broken == ["once"]


@pytest.mark.parametrize(
    ("first", "again_s", "broken"),
    [
        ({"acknowledged_s": 2.1}, 11.0, ["leases", "succeeds-once"]),
        ({"processed_s": 12.0, "acknowledged_s": 12.0, "end_s": 12.0}, 13.0, []),
        ({"processed_s": 12.0}, 5.0, ["leases"]),
        ({"processed_s": 12.0}, 10.0, []),
    ],
)
def test_a_leased_message_comes_again_only_if_its_lease_has_ended(first, again_s, broken):
    story = Story("simple", lease_s=8.0)
    copy = story.send("m", offset=0)
    story.deliver(copy, 2.0, **first)
    story.deliver(copy, again_s)
    assert story.broken == broken


def test_a_group_without_retries_does_not_get_a_failed_message_again():
    story = Story("simple", retry_max=0)
    copy = story.send("m", offset=0)
    story.deliver(copy, processed_s=math.inf, troubles={"failed"})
    story.deliver(copy, 3.0)
    assert story.broken == ["retry-limit", "retry-count"]


@pytest.mark.parametrize(("ends", "broken"), [(0, ["dead-letters"]), (1, [])])
def test_a_lease_counts_as_an_attempt_unseen_only_if_a_member_has_ended(ends, broken):
    story = Story("simple", retry_max=1)
    story.deliver(story.send("m", offset=0), processed_s=math.inf)
    story.store("m", 0, 3.0, "%DLQ%g")
    story.journal.ends["g"] = ends
    assert story.broken == broken


def test_commands_must_take_effect():
    story = Story()
    story.deliver(story.send("m", offset=0), 6.0, started_s=5.0)
    story.operate("reset-latest", 3.0, topic="t", group="g")
    story.operate("delete-topic", 7.0, topic="t")
    assert story.broken == ["reset", "topic-deletion"]


def test_a_retirement_must_move_a_message_that_nobody_has_read():
    story = Story()
    story.send("m", offset=0).removal = Removal(at_s=5.0, cause="retired")
    assert story.broken == ["retention"]


@pytest.mark.parametrize(("removed_bytes", "broken"), [(100, []), (500, ["retention"])])
def test_a_short_disk_excuses_only_the_deletion_that_it_needs(removed_bytes, broken):
    story = Story(cluster={"disk_bytes": 1000})
    story.journal.short_disks["broker-a"].append(2.0)
    story.send("m", offset=0).removal = deleted(3.0, log_bytes=600, removed_bytes=removed_bytes)
    assert story.broken == broken


@pytest.mark.parametrize(("timers_max", "broken"), [(1, ["timer-limit"]), (2, [])])
def test_the_limit_on_timers_is_enforced(timers_max, broken):
    story = Story(cluster={"timers_max": timers_max})
    for offset in range(2):
        story.send(f"m{offset}", 1.0 + offset, delay_s=5.0)
        story.deliver(story.store(f"m{offset}", offset, 8.0), 9.0)
    assert story.broken == broken


@pytest.mark.parametrize(("topics", "broken"), [(set(), ["why"]), ({"t"}, [])])
def test_consumer_why_must_name_a_topic_with_a_backlog(topics, broken):
    story = Story()
    story.journal.starts["g", "t"].append(0.0)
    story.deliver(story.send("m", offset=0), 9.0)
    story.journal.lag_reports.append(LagReport(group="g", topics=topics, begin_s=5.0, end_s=5.0))
    assert story.broken == broken


def test_a_send_fails_only_for_a_reason():
    story = Story()
    story.send("m", status="refused", error="busy")
    assert story.broken == ["accepted"]


def test_a_retry_keeps_the_id_of_its_message():
    story = Story()
    copy = story.send("m", offset=0)
    story.deliver(copy, unique_key="A")
    story.deliver(copy, 3.0, unique_key="B")
    assert story.broken == ["same-id"]


@pytest.mark.parametrize(("stored_s", "broken"), [(3.5, []), (30.0, ["not-late"])])
def test_a_delayed_message_comes_soon_after_it_is_due(stored_s, broken):
    story = Story()
    story.send("m", delay_s=2.0)
    story.deliver(story.store("m", 0, stored_s), 31.0)
    assert story.broken == broken


@pytest.mark.parametrize(("started_s", "broken"), [(2.5, []), (4.0, ["commits"])])
def test_a_new_member_starts_behind_the_committed_offset(started_s, broken):
    story = Story()
    copy = story.send("m", offset=0)
    story.deliver(copy)
    copy.passed_s["g"] = 3.0
    story.deliver(copy, 5.0, started_s=started_s)
    assert story.broken == broken


def test_a_transaction_is_not_abandoned_while_its_producer_answers():
    story = Story()
    story.send("m", kind="transaction")
    story.store("m", 0, 50.0, topic="TRANS_CHECK_MAX_TIME_TOPIC")
    assert story.broken == ["stored", "delivered"]
    story.operate("skip-time", 10.0, seconds=60.0)
    assert story.broken == []


@pytest.mark.parametrize(("flag", "broken"), [(7, []), (0, ["intact"])])
def test_a_delivery_has_the_labels_of_its_message(flag, broken):
    story = Story()
    copy = story.send("m", offset=0, labels=Labels(("key",), 7, "here"))
    story.deliver(copy, labels=Labels(("key",), flag, "here"))
    assert story.broken == broken


@pytest.mark.parametrize(("retry_max", "broken"), [(1, []), (0, ["retry-count"])])
def test_retries_end_at_their_limit(retry_max, broken):
    story = Story(retry_max=retry_max)
    copy = story.send("m", offset=0)
    story.deliver(copy, processed_s=math.inf, troubles={"failed"})
    story.deliver(copy, 3.0)
    assert story.broken == broken


@pytest.mark.parametrize(("refused_s", "broken"), [(11.0, []), (5.0, ["receipts"])])
def test_a_receipt_handle_lasts_as_long_as_its_lease(refused_s, broken):
    story = Story("simple", lease_s=8.0)
    story.deliver(story.send("m", offset=0), requested_s=2.0, refused_s=refused_s)
    assert story.broken == broken


@pytest.mark.parametrize(("again_s", "broken"), [(4.0, []), (2.5, ["one-at-a-time"])])
def test_an_ordered_group_processes_one_message_of_a_queue_at_a_time(again_s, broken):
    story = Story("ordered")
    copy = story.send("m", offset=0)
    story.deliver(copy, 2.0, processed_s=3.0)
    story.deliver(copy, again_s)
    assert story.broken == broken


@pytest.mark.parametrize(("delay_s", "broken"), [(3.0, []), (6.0, ["due-order"])])
def test_delayed_messages_arrive_in_the_order_of_their_due_times(delay_s, broken):
    story = Story()
    story.send("first", 1.0, delay_s=5.0)
    story.send("second", 2.0, delay_s=delay_s)
    for offset, name in enumerate(["second", "first"]):
        story.deliver(story.store(name, offset, 8.0), 9.0)
    assert story.broken == broken


@pytest.mark.parametrize(("stored_s", "broken"), [(2.5, []), (1.0, ["priorities"])])
def test_a_waiting_message_with_a_higher_priority_comes_first(stored_s, broken):
    story = Story("simple", topic={"kind": "priority", "queue_count": 2})
    story.deliver(story.send("low", offset=0), 2.0, requested_s=2.0)
    story.send("high")
    story.deliver(story.store("high", 0, stored_s, queue_id=1), 3.0, requested_s=3.0)
    assert story.broken == broken


@pytest.mark.parametrize(("waiting", "broken"), [([], []), (["t"], ["release"])])
def test_a_topic_does_not_wait_for_a_released_group(waiting, broken):
    story = Story()
    story.operate("release", 1.0, topic="t", group="g", waiting=waiting)
    assert story.broken == broken


@pytest.mark.parametrize(("ids_max", "broken"), [(2, []), (1, ["id-limit"])])
def test_the_limit_on_ids_is_enforced(ids_max, broken):
    story = Story(cluster={"ids_max": ids_max})
    for offset in range(2):
        story.deliver(story.send(f"m{offset}", 1.0 + offset, offset=offset, kind="dedup-id"), 5.0)
    assert story.broken == broken


@pytest.mark.parametrize(("earlier", "broken"), [(1, []), (0, ["timer-refusals"])])
def test_the_limit_on_timers_refuses_nothing_before_it_is_reached(earlier, broken):
    story = Story(cluster={"timers_max": 1})
    for number in range(earlier):
        story.send(f"m{number}", status="unknown", delay_s=500.0)
    failures = [Failure(2.0, 3.0, "timers.pending_max is reached")]
    story.send("m", 2.0, status="refused", delay_s=500.0, failures=failures)
    assert story.broken == broken


@pytest.mark.parametrize(("limit", "broken"), [(2, []), (3, ["backlog-reached"])])
def test_a_refusal_names_a_backlog_at_the_limit(limit, broken):
    story = Story(policy={"backlog_messages_max": limit})
    for offset in range(2):
        story.deliver(story.send(f"m{offset}", offset=offset), 9.0)
    story.send("m", 2.0, status="refused", error=BACKLOG_ERROR)
    assert story.broken == broken


@pytest.mark.parametrize(("limit", "broken"), [(1, []), (0, ["message-size"])])
def test_no_message_above_the_size_limit_is_stored(limit, broken):
    story = Story(policy={"message_bytes_max": limit})
    story.deliver(story.send("message", offset=0), 9.0)
    assert story.broken == broken


@pytest.mark.parametrize(("limit", "broken"), [(0, []), (1, ["message-size"])])
def test_only_a_message_above_the_size_limit_is_refused_for_it(limit, broken):
    story = Story(policy={"message_bytes_max": limit})
    story.send("message", status="refused", error="its body exceeds message.bytes.max")
    assert story.broken == broken


@pytest.mark.parametrize(("cause", "broken"), [("Queued", []), ("Paused", ["why-cause"])])
def test_consumer_why_invents_no_cause(cause, broken):
    story = Story()
    report = LagReport(group="g", topics={"t"}, causes={cause}, begin_s=5.0, end_s=5.0)
    story.journal.lag_reports.append(report)
    assert story.broken == broken


def after_a_forced_switch(story):
    """Return the rules that are broken once a switch at 3 s has taken effect."""
    story.journal.operations.append(Operation(action="force-switch", begin_s=1.0, end_s=5.0))
    void_lost(story.journal)
    return story.broken


@pytest.mark.parametrize(
    ("exported", "broken"),
    [
        ([], ["stored", "delivered"]),
        ([Exported("m", "t", b"x")], []),
        ([Exported("m", "t", b"y")], ["exported"]),
        ([Exported("m", "other", b"x")], ["exported"]),
        ([Exported("m", "t", b"x"), Exported("m", "%DLQ%g", b"x")], []),
        ([Exported("m", "t", b"x"), Exported("m", "%DLQ%other", b"x")], ["exported"]),
        ([Exported("m", "%DLQ%g", b"x")], ["stored", "delivered"]),
    ],
)
def test_a_message_that_a_forced_switch_loses_must_be_exported_intact(exported, broken):
    story = Story()
    story.send("m")
    story.journal.exported += exported
    assert after_a_forced_switch(story) == broken


def test_an_export_may_hold_a_dead_letter_of_a_broadcasting_group():
    story = Story("broadcasting")
    story.send("m")
    story.journal.exported += [Exported("m", "t", b"x"), Exported("m", "%DLQ%g", b"x")]
    assert after_a_forced_switch(story) == []


@pytest.mark.parametrize(("input_on", "is_broken"), [("broker-a", True), ("broker-b", False)])
def test_a_forced_switch_repeats_only_an_output_in_another_broker_group(input_on, is_broken):
    story = Story()
    copy = story.send("m", offset=0)
    copy.position = copy.position._replace(broker_name=input_on)
    story.send("m>g", 2.0, offset=1, kind="ack-and-send", input_id="m")
    story.store("m>g", 2, 6.0)
    assert ("once" in after_a_forced_switch(story)) == is_broken


@pytest.mark.parametrize(("delivered_s", "broken"), [(2.0, ["delivered"]), (4.5, [])])
def test_a_delivery_of_a_lost_message_does_not_count_for_its_new_copy(delivered_s, broken):
    story = Story()
    story.send("m")
    story.journal.lost_s["m"] = 3.0
    story.deliver(story.store("m", 0, 4.0), delivered_s)
    assert after_a_forced_switch(story) == broken


@pytest.mark.parametrize("kind", ["pull", "push"])
def test_the_lost_dead_letter_of_an_expired_message_must_be_stored_again(kind):
    story = Story(kind, policy={"ttl_s": 1.0, "dead_letter_expired": True})
    story.send("m", offset=0).passed_s["g"] = 6.0
    story.journal.exported.append(Exported("m", "%DLQ%g", b"x"))
    assert after_a_forced_switch(story) == ["delivered"]


@pytest.mark.parametrize(
    ("kind", "retention_s", "broken"),
    [("pull", 2.0, []), ("pull", 10.0, ["delivered"]), ("push", 2.0, ["delivered"])],
)
def test_a_pull_consumer_may_pass_what_the_old_site_has_deleted(kind, retention_s, broken):
    story = Story(kind, policy={"retention_s": retention_s})
    story.send("m", offset=0).removal = deleted(20.0, offsets={"g": 1})
    assert after_a_forced_switch(story) == broken


@pytest.mark.parametrize(("second_s", "broken"), [(2.5, []), (3.5, ["delivery-order"])])
def test_a_lost_dead_letter_finishes_its_message_only_until_the_switch(second_s, broken):
    story = Story("ordered")
    first = story.send("first", offset=0)
    story.deliver(first, 2.0, processed_s=math.inf)
    story.journal.lost_copies_s["%DLQ%g", "first"] = 3.0
    story.deliver(story.send("second", offset=1), second_s)
    story.deliver(first, 4.0)
    assert after_a_forced_switch(story) == broken


def test_a_survivor_may_lack_only_what_was_acknowledged_after_it_was_cut_off():
    story = Story()
    story.send("early")
    replicated = stored_ids(story.journal)
    story.send("late", 3.0)
    story.journal.unreplicated = story.journal.sent.keys() - replicated
    void_lost(story.journal)
    assert [it.status for it in story.journal.sent.values()] == ["acknowledged", "unknown"]


@pytest.mark.parametrize(("deleted_s", "broken"), [(6.0, []), (None, ["delivered"])])
def test_a_pull_consumer_may_pass_only_what_was_deleted_before_a_restore(deleted_s, broken):
    story = Story("pull", policy={"retention_s": 2.0})
    copy = story.send("m", offset=0)
    copy.removal = deleted_s and deleted(deleted_s)
    story.operate("restore", 8.0)
    rewind(story.journal, 5.0, 5.0, outbox=(), running=["g"])
    copy.removal = deleted(20.0, offsets={"g": 1})
    assert story.broken == broken


@pytest.mark.parametrize(("first_s", "broken"), [(6.0, []), (None, ["delivery-order"])])
def test_a_restore_excuses_the_order_only_after_a_delivery_that_it_has_undone(first_s, broken):
    story = Story("ordered")
    first, second = story.send("first", offset=0), story.send("second", offset=1)
    if first_s:
        story.deliver(first, first_s)
    story.operate("restore", 8.0)
    rewind(story.journal, 5.0, 5.0, outbox=(), running=["g"])
    first.removal = second.removal = None
    story.deliver(second, 8.5)
    story.deliver(first, 9.0)
    assert story.broken == broken


class Recovered(Story):
    """A forced switch has ended at 5 s, and a recovery at 7 s."""

    def __init__(self):
        super().__init__()
        steps = (ForceSwitch(at_s=1.0, number=0),)
        self.journal.scenario = replace(self.journal.scenario, steps=steps)

    def lose(self, name, *, is_sent=True, **details):
        self.send(name, **details)
        self.journal.lost_identities[name].add((name, "first"))
        self.journal.exported.append(
            Exported(name, "t", b"x", 5.0, may_be_sent=is_sent, is_recovered=is_sent, settled_s=7.0)
        )

    def recover(self, name, offset, at_s=6.0, *, former_id="first"):
        copy = self.store(name, offset, at_s)
        copy.identity, copy.is_recovered = (name, former_id or "new"), bool(former_id)
        self.deliver(copy, at_s, is_recovered=copy.is_recovered)


@pytest.mark.parametrize(
    ("kind", "is_sent", "former_ids", "broken"),
    [
        ("single", True, ["first"], []),
        ("single", True, [], ["stored", "delivered"]),
        ("single", True, [None], ["recovered-id"]),
        ("single", True, ["other"], ["recovered-id"]),
        ("single", True, ["first", "first"], ["once"]),
        ("single", True, [None, "first"], []),
        ("dedup-id", True, [None], []),
        ("dedup-id", True, [None, "first"], ["once"]),
        ("single", False, [], []),
        ("single", False, ["first"], ["recovered"]),
    ],
)
def test_a_recovery_stores_a_lost_message_once_and_with_its_ids(kind, is_sent, former_ids, broken):
    story = Recovered()
    story.lose("m", kind=kind, is_sent=is_sent)
    for offset, former_id in enumerate(former_ids):
        story.recover("m", offset, former_id=former_id)
    assert after_a_forced_switch(story) == broken


def test_a_delivery_of_the_lost_message_does_not_count_for_the_recovered_one():
    story = Recovered()
    story.lose("m")
    story.recover("m", 0)
    story.journal.deliveries["g", "m"][0].is_recovered = False
    assert after_a_forced_switch(story) == ["delivered"]


@pytest.mark.parametrize(("offsets", "broken"), [((1, 2), []), ((2, 1), ["recovered-order"])])
def test_recovered_messages_follow_the_newer_ones_in_their_order(offsets, broken):
    story = Recovered()
    for name, offset in zip("ab", offsets, strict=True):
        story.lose(name, sequence="s")
        story.recover(name, offset)
    story.deliver(story.send("newer", 4.0, offset=0, sequence="s"), 4.0)
    assert after_a_forced_switch(story) == broken


@pytest.mark.parametrize(
    ("at_s", "broken"), [(8.0, ["not-early"]), (11.0, []), (17.0, ["recovered-late"])]
)
def test_a_recovered_message_keeps_its_due_time(at_s, broken):
    story = Recovered()
    story.lose("m", delay_s=10.0)
    story.recover("m", 0, at_s)
    assert after_a_forced_switch(story) == broken


@pytest.mark.parametrize("reports_loss", [True, False])
@pytest.mark.parametrize("at_s", [0.5, 6.0, 8.0])
def test_doctor_reports_lost_messages_until_they_are_settled(at_s, reports_loss):
    story = Recovered()
    story.lose("m", is_sent=False)
    story.journal.diagnoses.append(Diagnosis(begin_s=at_s, problems=[], reports_loss=reports_loss))
    assert after_a_forced_switch(story) == (
        [] if reports_loss == (at_s == 6.0) else ["doctor-loss"]
    )
