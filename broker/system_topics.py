"""Names of system topics, system consumer groups, and retry and dead-letter topics. No I/O.

System topics are ordinary replicated topics. A leader creates any that are missing when it starts
to serve. Registrations always list them from this module, so TBW102, the template for automatically
created topics, has a route from the first registration on.

Source: RocketMQ `TopicValidator`, `MixAll`, `TopicConfigManager`. Unlike in RocketMQ, the
transaction topics are created with the first transaction, and the trace topic always exists.
"""

from __future__ import annotations

from dledger.codes import (
    AUTO_CREATE_TOPIC,
    DEAD_LETTER_PREFIX,
    PROBE_GROUP,
    RETRY_PREFIX,
    Permission,
)
from dledger.message.send_rules import CARRIER_TOPICS as CARRIER_TOPICS
from dledger.message.send_rules import FORBIDDEN_SEND_TOPICS as FORBIDDEN_SEND_TOPICS
from dledger.message.send_rules import OFFSET_MOVED_TOPIC as OFFSET_MOVED_TOPIC
from dledger.message.send_rules import SCHEDULE_TOPIC as SCHEDULE_TOPIC
from dledger.message.send_rules import SELF_TEST_TOPIC as SELF_TEST_TOPIC
from dledger.message.send_rules import TIMER_TOPIC as TIMER_TOPIC
from dledger.message.trace import TRACE_TOPIC
from dledger.model import TopicConfig

BENCHMARK_TOPIC = "BenchmarkTest"
# Pointers to deduplication ids are filed under a topic that has no ids and is in no team.
POINTER_TOPIC = TIMER_TOPIC
DELAY_LEVELS = 18  # queues of the schedule topic
SYSTEM_TOPIC_PREFIX = "rmq_sys_"
SYSTEM_GROUP_PREFIX = "CID_RMQ_SYS_"

_RESERVED_TOPICS = FORBIDDEN_SEND_TOPICS | {
    AUTO_CREATE_TOPIC,
    BENCHMARK_TOPIC,
    TRACE_TOPIC,
}

_SYSTEM_GROUPS = frozenset(
    {
        "DEFAULT_PRODUCER",
        "DEFAULT_CONSUMER",
        "TOOLS_CONSUMER",
        "SCHEDULE_CONSUMER",
        "FILTERSRV_CONSUMER",
        "__MONITOR_CONSUMER",
        PROBE_GROUP,
        "SELF_TEST_P_GROUP",
        "SELF_TEST_C_GROUP",
        "CID_ONS-HTTP-PROXY",
        "CID_ONSAPI_PERMISSION",
        "CID_ONSAPI_OWNER",
        "CID_ONSAPI_PULL",
    }
)


def system_topics(
    *, cluster_name: str, broker_name: str, template_queue_count: int, auto_create: bool
) -> list[TopicConfig]:
    """Return the topics that every broker group creates automatically.

    Args:
        cluster_name: Becomes a topic, whose route clients use as a fallback.
        broker_name: Becomes a topic, used to check a single broker group.
        template_queue_count: Number of queues of TBW102, the topic whose settings automatically
            created topics copy.
        auto_create: Whether to include TBW102. Without it, sends to unknown topics fail early,
            because they find no route.
    """
    everything = int(Permission.READ | Permission.WRITE | Permission.INHERIT)
    topics = [
        _topic(SELF_TEST_TOPIC, 1),
        _topic(OFFSET_MOVED_TOPIC, 1),
        _topic(BENCHMARK_TOPIC, 1024),
        _topic(TRACE_TOPIC, 1),
        *delay_topics(),
        _topic(reply_topic(cluster_name), 1),
        _topic(broker_name, 1, everything),
    ]
    if cluster_name != broker_name:
        topics.append(_topic(cluster_name, 16, everything))
    if auto_create:
        topics.append(_topic(AUTO_CREATE_TOPIC, template_queue_count, everything))
    return topics


def reply_topic(cluster_name: str) -> str:
    """Return the name of the topic for request-reply replies, which are never stored."""
    return f"{cluster_name}_REPLY_TOPIC"


def delay_topics() -> list[TopicConfig]:
    """Return the internal topics in which delayed messages wait until they are due.

    One holds messages delayed by a delay level, and the other messages delayed by a time.
    """
    return [_topic(SCHEDULE_TOPIC, DELAY_LEVELS), _topic(TIMER_TOPIC, 1)]


def dead_letter_topic(group: str) -> str:
    """Return the name of a consumer group's dead-letter topic."""
    return DEAD_LETTER_PREFIX + group


def dead_letter_topic_config(group: str) -> TopicConfig:
    """Return the configuration of a consumer group's dead-letter topic."""
    return _topic(dead_letter_topic(group), 1)


def is_system_topic(name: str, *, cluster_name: str, broker_name: str) -> bool:
    """Return whether a topic is reserved, so that clients cannot create, change or delete it."""
    return (
        name in _RESERVED_TOPICS
        or name.startswith(SYSTEM_TOPIC_PREFIX)
        or name in (cluster_name, broker_name, f"{cluster_name}_REPLY_TOPIC")
    )


def system_topic_names(*, cluster_name: str, broker_name: str) -> list[str]:
    """Return the sorted names of all reserved topics."""
    return sorted(_RESERVED_TOPICS | {cluster_name, broker_name, f"{cluster_name}_REPLY_TOPIC"})


def is_system_group(name: str) -> bool:
    """Return whether a consumer or producer group is built in."""
    return name in _SYSTEM_GROUPS or name.startswith(SYSTEM_GROUP_PREFIX)


def is_tool_group(name: str) -> bool:
    """Return whether a group is built in and no application's, so that no topic waits for it."""
    return is_system_group(name) and name != "DEFAULT_CONSUMER"


def retry_topic(group: str) -> str:
    """Return the name of a consumer group's retry topic."""
    return RETRY_PREFIX + group


def retry_topic_config(group: str, queue_count: int) -> TopicConfig:
    """Return the configuration of a consumer group's retry topic."""
    return _topic(retry_topic(group), max(1, queue_count))


def group_of_retry_topic(topic: str) -> str | None:
    """Return the consumer group that owns a retry topic, or None for any other topic."""
    return topic[len(RETRY_PREFIX) :] if topic.startswith(RETRY_PREFIX) else None


def is_dead_letter_topic(topic: str) -> bool:
    """Return whether a topic is a dead-letter topic."""
    return topic.startswith(DEAD_LETTER_PREFIX)


def reads_whole(group: str, topic: str) -> bool:
    """Return whether a consumer group starts at a topic's oldest message, whatever it asks for.

    Every message in its retry topic is meant for it. A broker group creates its queue of a
    dead-letter topic without asking the others for the topic's groups, so no group counts as new.
    """
    return topic == RETRY_PREFIX + group or topic.startswith(DEAD_LETTER_PREFIX)


def _topic(
    name: str, queue_count: int, permission: int = int(Permission.READ | Permission.WRITE)
) -> TopicConfig:
    return TopicConfig(
        name=name,
        read_queue_count=queue_count,
        write_queue_count=queue_count,
        permission=permission,
    )
