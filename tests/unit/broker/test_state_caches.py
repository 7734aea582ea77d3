"""Check that in-memory caches of replicated state survive a snapshot installation.

Applied entries report their changes, but a snapshot replaces the whole state at once. Every broker
class that can read the state and has mutable attributes must therefore be listed here, with the
reason why it stays correct after an installation. A new class or attribute fails the test until it
is reviewed and listed.
"""

import ast
import re
from pathlib import Path

BROKER = Path(__file__).parents[3] / "broker"
# A class whose constructor takes one of these types can read the state.
STATE_TYPES = {
    "AppliedState",
    "KeyIndex",
    "RowReader",
    "State",
    "StateStore",
    "Stores",
}

SELF_INVALIDATING = "forgets by itself: RowReader.on_replaced"
NOTIFIED = "told by Broker._on_replaced"
LEADER_ONLY = (
    "only of use to a leader, who begins anew with each term and is never given a snapshot"
)

KEPT = {
    "admin/creation_guard.py:CreationGuard": (LEADER_ONLY, None),
    "access/authorizer.py:Authorizer": (NOTIFIED, "_stored _users"),
    "ack_and_send/command_entries.py:CommandEntries": ("requests in flight", None),
    "ack_and_send/forwarder.py:OutputForwarder": (LEADER_ONLY, None),
    "ack_and_send/rounds.py:CompletionRounds": ("requests in flight", None),
    "catalog/access.py:AccessRows": (LEADER_ONLY, None),
    "catalog/deletion_handoff.py:DeletionHandoff": (LEADER_ONLY, None),
    "catalog/late_deletions.py:LateDeletionHandlers": (
        "a time from an earlier term can only make it decline",
        "_appended_s _groups_s _topics_s",
    ),
    "catalog/other_holders.py:OtherHolders": (LEADER_ONLY, None),
    "catalog/own_facts.py:OwnFacts": (LEADER_ONLY, None),
    "catalog/peers.py:Peers": (LEADER_ONLY, None),
    "catalog/reporter.py:Reporter": (LEADER_ONLY, None),
    "catalog/rounds.py:Rounds": (LEADER_ONLY, None),
    "catalog/view.py:TopicView": (LEADER_ONLY, None),
    "catalog/service.py:Catalog": (LEADER_ONLY, None),
    "clients/crashes.py:CrashHandlers": (LEADER_ONLY, None),
    "clients/remote_producers.py:RemoteProducers": ("recent requests", "_missed_s"),
    "dedup/admission.py:Admission": (LEADER_ONLY, None),
    "capacity/usage.py:Usage": (LEADER_ONLY, None),
    "capacity/usage_meters.py:Meter": (LEADER_ONLY, None),
    "capacity/usage_meters.py:QueueMeter": (LEADER_ONLY, None),
    "dedup/peers.py:TopicPeers": (LEADER_ONLY, "_joined_terms"),
    "capacity/team_usage.py:TeamUsage": (NOTIFIED, "_creating _ended _names _sums"),
    "append/fence.py:Fence": (SELF_INVALIDATING, "_notices is_fenced stored"),
    "consumers/group_filters.py:GroupFilters": (
        "proposals in flight, and recent requests",
        "_proposed _serving_since_s _usage _warned_s",
    ),
    "reading/numbering.py:Numbering": (NOTIFIED, "_bases base"),
    "sites/lost_history.py:LostHistory": ("one export", None),
    "dedup/homes.py:Homes": (LEADER_ONLY, None),
    "dedup/search.py:Queries": ("other broker groups", "_silent _wanted"),
    "dedup/search.py:Search": ("one request", None),
    "dedup/index.py:StateRowIndex": ("IdTable resets it", "_buckets _newest is_complete"),
    "dedup/table.py:IdTable": (SELF_INVALIDATING, "_cost _recent"),
    "monitoring/delivery_holds.py:DeliveryHolds": ("one request", None),
    "monitoring/queue_progress.py:QueueProgress": ("one request", None),
    "grpc/remote_retries.py:RemoteRetries": ("recent requests", "_is_running _topics"),
    "pull/latest_offset.py:SubscriptionTimeHandlers": ("other broker groups", "_lookups"),
    "migration/retries.py:RetryExportHandlers": ("a stored message never changes", "_searched"),
    "other_groups.py:OtherGroups": ("other broker groups", "_leaders _remembered"),
    "delays/upkeep.py:TimerUpkeep": ("only schedules its work", "_next_scan_s _next_transfer_s"),
    "delays/delivery.py:TimerDelivery": (LEADER_ONLY, None),
    "disk/snapshot_install.py:Installer": (
        "installs the snapshot",
        "_catching_up _last_sent _task",
    ),
    "disk/snapshot_scheduler.py:Snapshotter": (
        "its own copies",
        "_idle_index _is_checked _offset_end",
    ),
    "disk/disk_budget.py:DiskBudget": (
        "measurements of disks, and a size that each retention pass sets",
        "_absent_since _movable_bytes _reports _was_full",
    ),
    "disk/id_indexer.py:IdIndexer": (
        "only schedules its work",
        "_merge_after_s _merging _roll_s _transfer_s",
    ),
    "disk/space_reclaimer.py:SpaceReclaimer": ("only limits its own copying", "_credit_bytes"),
    "cluster/registration.py:Registrar": (
        NOTIFIED,
        "_body _standing _tasks _topics_changed_ms _users_version",
    ),
    "grpc/topic_locations.py:TopicLocator": (
        "what others say",
        "_grpc_addresses _last_addresses _lookups _nameservers _routes",
    ),
    "exchanges/router.py:ExchangeRouter": (LEADER_ONLY, None),
    "send/backlog_limits.py:BacklogLimits": (LEADER_ONLY, None),
    "send/handler.py:SendHandlers": ("warnings that were logged", "_warned"),
    "send/team_admission.py:TeamCharge": ("one request", None),
    "send/message_ttl.py:TtlTopics": ("its own proposals", "_in_flight"),
    "send/unacknowledged.py:Survey": (LEADER_ONLY, None),
    "send/reply.py:ReplyHandlers": ("clients that are not connected", "_absent"),
    "topics/task_queues.py:TaskQueues": (
        "topic IDs are never reused",
        "_sampled _inspected _kombu_topic_ids _yielded_s has_skipped_workers",
    ),
    "pop/leases.py:PopLeases": (LEADER_ONLY, None),
    "lite/sweeper.py:LiteSweeper": (LEADER_ONLY, None),
    "grpc/receive.py:_ReceiveCall": ("one call", None),
    "grpc/lease_renewal.py:LeaseReporter": ("what consumers hold by their receipts", "_is_running"),
    "delays/recall.py:RecallHandlers": (LEADER_ONLY, None),
    "disk/queue_positions.py:QueuePositions": ("emptied for each term", "_heads"),
    "disk/retention.py:Retention": ("each pass measures again", "_checked _facts"),
    "monitoring/backlogs.py:Backlogs": ("a stored message keeps its time", "_known"),
    "disk/segment_age.py:SegmentAges": ("files of the log, for one term", None),
    "clients/assignment.py:AssignmentHandlers": ("what nameservers say", "_routes"),
    "clients/heartbeats.py:ClientHandlers": (
        "who is connected here",
        "_changed _connections _fingerprints _previous_leader _released _reminder _timer",
    ),
    "lite/delivery.py:LiteDelivery": (LEADER_ONLY, None),
    "lite/reports.py:LiteReport": ("one request", None),
    "lite/subscriptions.py:LiteSubscriptions": (LEADER_ONLY, None),
    "lite/sweeper.py:_Pass": (LEADER_ONLY, None),
    "pop/lease_batcher.py:LeaseBatcher": ("requests in flight", None),
    "pop/dead_letters.py:PopDeadLetters": ("requests in flight", None),
    "pop/handler.py:PopHandlers": (LEADER_ONLY, None),
    "pop/stocks.py:Stocks": (LEADER_ONLY, None),
    "topics/subscribers.py:Subscribers": (NOTIFIED, "_is_reporting _pending"),
    "pull/handler.py:PullHandlers": (NOTIFIED, "_replay_to _selected"),
    "pull/long_polls.py:LongPolls": (NOTIFIED, "_access_version _woken"),
    "replicated/group_clock.py:GroupClock": (SELF_INVALIDATING, "_read _serves"),
    "replicated/pop_table.py:DoneCheck": ("one command", None),
    "replicated/queue_locks.py:LockClock": (LEADER_ONLY, None),
    "replicated/offset_resets.py:PendingResets": (SELF_INVALIDATING, "_followed _pending"),
    "replicated/live_settings.py:LiveSettings": ("of this replica alone", "_local"),
    "replicated/state_machine.py:BrokerStateMachine": (SELF_INVALIDATING, "_clock_ms"),
    "append/appender.py:Appender": (LEADER_ONLY, None),
    "send/batcher.py:SendBatcher": (LEADER_ONLY, None),
    "append/deduplication.py:MessageIdDeduplicator": (LEADER_ONLY, None),
    "send/remoting_fast_path.py:RemotingFastPath": (
        "compares the topic with the stored one each time",
        "_destinations",
    ),
    "sites/lost_messages.py:LostMessages": ("one export, before Raft starts", None),
    "sites/waiting_outputs.py:WaitingOutputs": ("one export, before Raft starts", None),
    "topics/deletion_cleanup.py:DeletionCleanup": ("looks the names up again", "_groups _topics"),
    "topics/queue_changes.py:TopicChanges": (LEADER_ONLY, None),
    "transactions/service.py:TransactionService": (LEADER_ONLY, None),
}
_CONTAINERS = {"Counter", "OrderedDict", "defaultdict", "deque", "dict", "list", "set"}


def _targets(node):
    if isinstance(node, ast.Assign):
        found = node.targets
    elif isinstance(node, ast.AnnAssign | ast.AugAssign):
        found = [node.target]
    else:
        return []
    flat = [part for each in found for part in getattr(each, "elts", [each])]
    return [
        each.attr
        for each in flat
        if isinstance(each, ast.Attribute) and getattr(each.value, "id", "") == "self"
    ]


def _is_container(value):
    made = ast.unparse(value.func) if isinstance(value, ast.Call) else ""
    return made in _CONTAINERS or isinstance(value, ast.Dict | ast.List | ast.Set | ast.DictComp)


def mutable_attributes(class_):
    """Return the class's mutable attributes, or None if it cannot read the state."""
    methods = [
        each for each in class_.body if isinstance(each, ast.FunctionDef | ast.AsyncFunctionDef)
    ]
    begin = next((each for each in methods if each.name == "__init__"), None)
    if begin is None:
        return None
    given = [*begin.args.args, *begin.args.kwonlyargs]
    types = " ".join(ast.unparse(each.annotation) for each in given if each.annotation)
    names = re.findall(r"\w+", types)
    if STATE_TYPES.isdisjoint(names) and not any(name.endswith("Context") for name in names):
        return None
    return {
        name
        for method in methods
        for node in ast.walk(method)
        for name in _targets(node)
        if method is not begin or _is_container(node.value)
    }


def test_every_class_that_caches_state_is_listed():
    found, sources = {}, {}
    for path in sorted(BROKER.rglob("*.py")):
        source = path.read_text()
        for class_ in ast.parse(source).body:
            if isinstance(class_, ast.ClassDef) and (names := mutable_attributes(class_)):
                name = f"{path.relative_to(BROKER)}:{class_.name}"
                found[name] = names
                sources[name] = ast.get_source_segment(source, class_)
    assert found.keys() == KEPT.keys()
    for name, (why, names) in KEPT.items():
        if names is not None:
            assert found[name] == set(names.split()), f"{name} ({why}): does this still hold?"
        assert (why == SELF_INVALIDATING) == (".on_replaced(" in sources[name]), name


def test_the_scan_detects_a_new_caching_class():
    filled = "class A:\n def __init__(self, rows: RowReader):\n  self._known = {}\n"
    late = "class B:\n def __init__(self, store: StateStore | None):\n  self._a = None\n"
    late += " async def load(self):\n  self._a, b = 1, 2\n"
    blind = "class C:\n def __init__(self, name: str):\n  self._known = {}\n"
    classes = ast.parse(filled + late + blind).body
    assert [mutable_attributes(class_) for class_ in classes] == [{"_known"}, {"_a"}, None]
