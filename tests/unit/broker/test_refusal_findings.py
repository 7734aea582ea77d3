"""Check that every reason for which the broker refuses a send has a finding.

Each place on the send path that creates an error is listed here, with the kind of finding that
reports its cause or the reason why it needs none. A new one fails the test until it is listed.
"""

import ast
import re
from collections import Counter
from pathlib import Path

import pytest

from dledger.findings import Kind

ROOT = Path(__file__).parents[3]
# The send path is these modules, and those of the broker that `broker/send/` imports.
SEND_PATH = (
    "send/*.py",
    "append/*.py",
    "dedup/*.py",
    "scheduling/*.py",
    "reading/*.py",
    "capacity/*.py",
    "consumers/*.py",
    "activity/*.py",
    "admin/creation_guard.py",
)

# A missing leader has `Kind.LEADER`. The others are not refusals.
UNLISTED = re.compile(r"\b(NotLeader|Invariant|Config|Value|Type|PrefetchNeeded)Error\(")

REQUEST = "only this request is at fault, and the error says how"
RACE = "a concurrent change, which ends by itself"
NO_SEND = "the request is not a producer's send"

MODULES = {
    "access/authorizer.py": REQUEST,
    "append/validation.py": REQUEST,
    "clients/remote_producers.py": NO_SEND,
    "dedup/handlers.py": NO_SEND,
    "messages/delays.py": REQUEST,
    "messages/half_messages.py": REQUEST,
    "messages/lite_rules.py": REQUEST,
    "messages/priorities.py": REQUEST,
    "scheduling/bulk_changes.py": NO_SEND,
    "consumers/client_registry.py": NO_SEND,
    "consumers/group_filters.py": NO_SEND,
    "reading/numbering.py": NO_SEND,
    "reading/timer_bodies.py": NO_SEND,
    "capacity/usage_meters.py": NO_SEND,
    "scheduling/waiting_requests.py": NO_SEND,
    "send/reply.py": NO_SEND,
    "send/send_back.py": NO_SEND,
    "topics/clearance.py": REQUEST,
}
# One entry for each error of the function.
FUNCTIONS = {
    "admin/creation_guard.py:_check": [REQUEST, RACE, Kind.NAMESERVER, Kind.QUORUM],
    "admin/creation_guard.py:_check_and_continue": [REQUEST],
    "append/appender.py:_check_capacity": [REQUEST, Kind.OVERLOAD],
    "append/appender.py:_respond": [RACE],
    "append/deduplication.py:deduplicate": [REQUEST],
    "append/deduplication.py:still_in_flight_error": [RACE],
    "append/write_gate.py:admit_copies": [Kind.KEPT_DISK],
    "append/write_gate.py:check": [Kind.DISK, Kind.OVERLOAD],
    "append/write_gate.py:check_kept_data": [Kind.KEPT_DISK],
    "append/write_gate.py:check_messages": [Kind.DISK] * 2,
    "append/write_gate.py:check_new_data": [Kind.DISK],
    "append/write_gate.py:check_optional": [NO_SEND],
    "context.py:check_not_retired": [Kind.FENCED],
    "context.py:existing_topic": [REQUEST],
    "dedup/admission.py:_claim": [RACE],
    "dedup/admission.py:_without_effect": [Kind.DEDUP_LOOKUP],
    "dedup/admission.py:check_capacity": [Kind.DEDUP_IDS] * 2,
    "dedup/admission.py:report": [RACE],
    "dedup/limit.py:error": [Kind.DEDUP_IDS],
    "dedup/peers.py:unavailable": [Kind.DEDUP_LOOKUP],
    "dedup/search.py:__init__": [RACE],
    "dedup/search.py:ask": [Kind.DEDUP_LOOKUP] * 2,
    "dedup/table.py:_candidates": [Kind.DEDUP_LOOKUP],
    "dedup/table.py:find": [Kind.DEDUP_LOOKUP],
    "delays/admission.py:plan_batch": [REQUEST],
    "delays/admission.py:topic_of": [RACE],
    "delays/limits.py:_refuse": [Kind.DELAYED],
    "forwarding.py:_attempt": [Kind.LEADER],
    "forwarding.py:forward": [Kind.CLIENTS] * 2,
    "replicated/feature_levels.py:check_level": [Kind.VERSIONS],
    "capacity/quotas.py:check_pull": [NO_SEND],
    "capacity/quotas.py:check_send": [REQUEST, Kind.RATE_QUOTA],
    "capacity/team_usage.py:creation_refusal": [Kind.TEAM_QUOTA],
    "capacity/team_usage.py:send_refusal": [Kind.TEAM_QUOTA],
    "send/admission.py:_check_size": [REQUEST],
    "send/admission.py:topic_refusal": [REQUEST, Kind.READ_ONLY, Kind.FENCED, Kind.FENCED],
    "send/backlog_limits.py:check": [Kind.KEPT_DISK, Kind.KEPT_DISK, Kind.BACKLOG],
    "send/deduplicated.py:__init__": [REQUEST],
    "send/deduplicated.py:_encode": [RACE],
    "send/deduplicated.py:_new_messages": [REQUEST],
    "send/deduplicated.py:_outcome": [RACE],
    "send/deduplicated.py:_prepare": [REQUEST],
    "send/deduplicated.py:_rows": [REQUEST],
    "send/deduplicated.py:_take_id": [REQUEST],
    "send/deduplicated.py:take_ids": [REQUEST],
    "send/grpc_fast_path.py:_on_outcome": [RACE],
    "send/handler.py:_identity": [REQUEST] * 3,
    "send/handler.py:_new_topic": [REQUEST] * 4,
    "send/handler.py:checked_queue": [REQUEST],
    "send/lite_admission.py:admit_lite": [REQUEST, Kind.LITE_TOPICS],
    "send/lite_admission.py:check_retry": [REQUEST],
    "send/remoting_fast_path.py:_respond": [RACE],
    "send/team_admission.py:_check": [Kind.TEAM_QUOTA],
    "send/trace_share.py:trace_refusal": [Kind.TEAM_QUOTA],
    "topics/automatic_attributes.py:check_unchanged": [RACE],
    "topics/auto_creation.py:await_created": [RACE],
    "topics/auto_creation.py:check_capacity": [Kind.TOPICS],
    "topics/auto_creation.py:group_refusal": [Kind.NO_GROUP],
    "activity/job_statistics.py:failed": [NO_SEND],
    "topics/auto_creation.py:definite_failure": [RACE],
    "transactions/service.py:_check_ended": [NO_SEND] * 2,
    "transactions/service.py:_check_immunity": [NO_SEND],
    "transactions/service.py:_check_sender": [NO_SEND],
    "transactions/service.py:_commit": [NO_SEND],
    "transactions/service.py:_decode_copy": [NO_SEND],
    "transactions/service.py:end": [NO_SEND] * 4,
}
# `doctor` derives these from the servers' status; see `tests/unit/cli/test_diagnosis.py`.
OF_SERVERS = {Kind.LEADER, Kind.NAMESERVER, Kind.QUORUM, Kind.VERSIONS}


def send_path():
    paths = {path for pattern in SEND_PATH for path in (ROOT / "broker").glob(pattern)}
    for source in (ROOT / "broker" / "send").glob("*.py"):
        for node in ast.parse(source.read_text()).body:
            if isinstance(node, ast.ImportFrom) and node.module.startswith("broker"):
                module = ROOT.joinpath(*node.module.split("."))
                paths |= {module.with_suffix(".py"), *(module / f"{n.name}.py" for n in node.names)}
    return [path for path in paths if path.is_file()]


def errors_in(source):
    """Count, by function, the calls that construct an error or whose result is raised."""
    counts = Counter()

    def visit(node, function):
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef):
            function = function or node.name
        is_raised = isinstance(node, ast.Raise) and isinstance(node.exc, ast.Call)
        if is_raised or (isinstance(node, ast.Call) and ast.unparse(node.func).endswith("Error")):
            counts[function] += not UNLISTED.search(ast.unparse(node))
            return
        for child in ast.iter_child_nodes(node):
            visit(child, function)

    visit(ast.parse(source), "")
    return +counts


def test_every_error_on_the_send_path_is_listed():
    modules = {str(path.relative_to(ROOT / "broker")): path for path in send_path()}
    found = {
        f"{name}:{function}": count
        for name in modules.keys() - MODULES.keys()
        for function, count in errors_in(modules[name].read_text()).items()
    }
    listed = {place: len(entries) for place, entries in FUNCTIONS.items()}
    assert found == listed, "report a new refusal in broker/monitoring/, then list it here"
    assert MODULES.keys() <= modules.keys()


def test_every_listed_kind_is_provoked_in_a_cluster():
    listed = {each for entries in FUNCTIONS.values() for each in entries if isinstance(each, Kind)}
    tests = (ROOT / "tests" / "integration" / "cli" / "test_findings.py").read_text()
    assert listed - OF_SERVERS <= {Kind[name] for name in re.findall(r"\bKind\.(\w+)", tests)}


@pytest.mark.parametrize(
    "statement",
    ["raise FlowControlError('x').because(y)", "return errors.DiskFullError('x')", "raise full()"],
)
def test_a_new_refusal_is_noticed(statement):
    assert errors_in(f"class A:\n def admit(self):\n  if x: {statement}") == {"admit": 1}
