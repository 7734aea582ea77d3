"""Check that every way in which the broker withholds a message has a cause.

The tests read the source of the delivery paths. A new error, check or early exit there fails them
until it is listed with the kind of hold that explains it, or with the reason why it needs none.
`tests/integration/broker/test_delivery_holds.py` then requires a scenario for each kind.
"""

import ast
import re
from pathlib import Path

import pytest

from broker.monitoring.delivery_holds import OF_SELECTION
from cli.diagnosis.causes import KINDS, Cause
from dledger.findings import Kind

BROKER = Path(__file__).parents[3] / "broker"
PATHS = (
    "exchanges/router.py",
    "lite/delivery.py",
    "pop/dead_letters.py",
    "pop/handler.py",
    "pop/selection.py",
    "pull/admission.py",
    "pull/expired_messages.py",
    "pull/handler.py",
    "pull/long_polls.py",
)

BAD_REQUEST = "the caller gets the error, and a valid request gets the message"
REPEATED = "the client or the broker repeats the request at once"
NOTHING = "no message is left for this request"
RESULT = "the selection is complete"

REFUSALS = {
    "exchanges/router.py": [
        ("_route: check", Kind.DISK),
        ("_target: TopicNotFoundError", Kind.ROUTING),
        ("_admit_copies: check_room_for_outputs", Kind.ROUTING),
        ("_admit_copies: admit_copies", Kind.ROUTING),
    ],
    "lite/delivery.py": [
        ("pop: admit_consumer", Kind.UNREADABLE),
        ("_serve: check", Kind.DISK),
        ("_serve: admit_consumer", Kind.UNREADABLE),
        ("_serve: check_confirmed", REPEATED),
    ],
    "pop/dead_letters.py": [
        ("_postpone: check", Kind.DISK),
        ("_store: check_room_for_copy", Kind.COPIES),
    ],
    "pop/handler.py": [
        ("check_lease: InvalidParameterError", BAD_REQUEST),
        ("check_lease: InvalidParameterError", BAD_REQUEST),
        ("_admit: InvalidParameterError", BAD_REQUEST),
        ("_admit: check_guard", Kind.SUBSCRIPTIONS),
        ("_scan: TopicNotFoundError", NOTHING),
        ("_scan: check_unprotected", BAD_REQUEST),  # a purge
        ("_propose: check", Kind.DISK),
    ],
    "pull/admission.py": [
        ("readable_topic: TopicNotFoundError", NOTHING),
        ("readable_topic: InvalidParameterError", BAD_REQUEST),
        ("readable_topic: NotLeaderError", REPEATED),
        ("check_readable: PermissionDeniedError", Kind.UNREADABLE),
        ("check_may_consume: PermissionDeniedError", Kind.DISABLED),
        ("check_group: check_pull", Kind.DELIVERY_QUOTA),
        ("check_group_may_consume: group_refusal", Kind.NO_GROUP),
        ("check_not_lite: PermissionDeniedError", Kind.NO_CONSUMER),
    ],
    "pull/expired_messages.py": [
        ("dead_letter: check", Kind.COPIES),
        ("_store: check_later_copies", Kind.COPIES),
        ("_store: admit_failed_copies", Kind.COPIES),
    ],
    "pull/handler.py": [
        ("pull: NotLeaderError", REPEATED),
        ("_start: NotLeaderError", REPEATED),
        ("_start: check", Kind.COPIES),
        ("_complete_reset: NotLeaderError", REPEATED),
        ("_filter: SubscriptionNotFoundError", Kind.NO_CONSUMER),
        ("_select: SubscriptionDiffersError", Kind.SUBSCRIPTIONS),
        ("_adopt: check_guard", Kind.SUBSCRIPTIONS),
        ("_filter: PermissionDeniedError", Kind.DISABLED),
        ("_filter: SubscriptionNotFoundError", Kind.NO_CONSUMER),
        ("_filter: SubscriptionNotFoundError", BAD_REQUEST),  # forwarded; the leader serves it
        ("_filter: SubscriptionNotLatestError", REPEATED),
    ],
    "pull/long_polls.py": [("_check_readable: TopicNotFoundError", NOTHING)],
}

# Each `return`, `break` and `continue`, in order. Those of `_take_redeliveries` return their kind.
EXITS = {
    ("exchanges/router.py", "_route"): [NOTHING, Kind.ROUTING, Kind.ROUTING, NOTHING, RESULT],
    ("lite/delivery.py", "pop"): [],
    ("lite/delivery.py", "_serve"): [REPEATED],
    ("lite/delivery.py", "_select"): [
        NOTHING,
        Kind.NO_CONSUMER,
        Kind.IN_FLIGHT,
        NOTHING,
        Kind.FAILING,
        RESULT,
        RESULT,
    ],
    ("pop/handler.py", "pop"): [],
    ("pop/handler.py", "_run"): [REPEATED],  # once a stock has been returned
    ("pop/handler.py", "_scan"): [
        Kind.ROUTING,  # or `Kind.PAUSED`
        Kind.PRIORITY,
        REPEATED,
        REPEATED,
        Kind.COPIES,
        RESULT,
        Kind.PRIORITY,
        REPEATED,
        RESULT,
    ],
    ("pop/selection.py", "choose"): [RESULT],
    ("pop/selection.py", "_take_new"): [RESULT, Kind.SUBSCRIPTIONS, REPEATED, RESULT],
    ("pull/handler.py", "pull"): [],
    ("pull/handler.py", "_evaluate"): [
        REPEATED,
        REPEATED,
        REPEATED,
        Kind.RESET,
        Kind.RESET,
        NOTHING,
        Kind.PAUSED,
        RESULT,
        RESULT,
    ],
    ("pull/handler.py", "_select"): [RESULT, RESULT],
}


def functions(path):
    tree = ast.parse((BROKER / path).read_text())
    return [n for n in ast.walk(tree) if isinstance(n, ast.FunctionDef | ast.AsyncFunctionDef)]


def refusals(function):
    """Yield the names of the errors that a function creates, and of the checks that it calls."""
    for node in ast.walk(function):
        if isinstance(node, ast.Call):
            name = ast.unparse(node.func).rpartition(".")[2]
            if (
                re.fullmatch(r"\w+(Error|_refusal)|check(_\w+)?|admit_\w+", name)
                and name != "InvariantError"
            ):
                yield name


def exits(function):
    return sum(isinstance(n, ast.Return | ast.Break | ast.Continue) for n in ast.walk(function))


def kinds_in(path):
    return {Kind[name] for name in re.findall(r"\bKind\.(\w+)", (BROKER / path).read_text())}


@pytest.mark.parametrize("path", PATHS)
def test_every_refusal_of_a_read_is_listed(path):
    scanned = {function.name for each in PATHS for function in functions(each)}
    found = [
        f"{function.name}: {name}"
        for function in functions(path)
        for name in refusals(function)
        if name not in scanned
    ]
    assert sorted(found) == sorted(site for site, _ in REFUSALS.get(path, ()))


@pytest.mark.parametrize(("path", "name"), EXITS)
def test_every_exit_of_a_selection_is_listed(path, name):
    [function] = [each for each in functions(path) if each.name == name]
    assert exits(function) == len(EXITS[path, name])


def test_every_listed_kind_is_reported():
    listed = [why for sites in REFUSALS.values() for _, why in sites]
    listed += [why for whys in EXITS.values() for why in whys]
    reported = kinds_in("monitoring/delivery_holds.py") | {*KINDS.values()}
    assert {why for why in listed if isinstance(why, Kind)} <= reported
    assert kinds_in("pop/selection.py") == set(OF_SELECTION)


def test_every_cause_of_an_unfinished_message_is_in_the_catalog():
    finished = "NO_LAG ACKNOWLEDGED FILTERED BEFORE_START RESET SKIPPED ROUTED REPLAYED"
    others = {Cause.UNKNOWN, Cause.WITHHELD}  # a hold brings its own kind
    assert set(Cause) - set(KINDS) == {Cause[name] for name in finished.split()} | others
