"""The topic checks that every send route applies. No I/O.

`SendProcessor.send` handles every kind of send and reports the error of `topic_rejection`. The
fast paths take a message only if `allows_fast_path` is true, and otherwise leave it to that
handler.
"""

from __future__ import annotations

from broker.context import BrokerContext
from broker.messages.retention_policy import policy_of
from broker.system_topics import FORBIDDEN_SEND_TOPICS
from dledger.codes import DEAD_LETTER_PREFIX, RETRY_PREFIX, Permission, ResponseCode
from dledger.errors import DLedgerError, PermissionDeniedError
from dledger.model import TopicConfig

_WRITE = int(Permission.WRITE)
_CONSUMER_GROUP_PREFIXES = (RETRY_PREFIX, DEAD_LETTER_PREFIX)


class FencedError(DLedgerError):
    """A fenced broker group rejects new messages. Clients treat it like one that is down."""

    definite = True
    retryable = True
    response_code = ResponseCode.SERVICE_NOT_AVAILABLE

    def __init__(self, broker_name: str) -> None:
        super().__init__(
            f"broker group {broker_name} was forgotten, so it stores no new messages: send to "
            f"another broker group, or run `dledger broker-group add {broker_name}`"
        )


def topic_rejection(
    name: str, topic: TopicConfig | None, context: BrokerContext
) -> DLedgerError | None:
    """Return the error that rejects a send to a topic, or None if the topic accepts sends.

    `topic` is None if the topic does not exist yet; then only the name is checked.
    """
    if name in FORBIDDEN_SEND_TOPICS:
        return PermissionDeniedError(f"sending to topic {name} is forbidden")
    if topic is not None and not topic.permission & _WRITE:
        return PermissionDeniedError(
            f"the broker[{context.config.broker_name}] sending message to topic {name} is forbidden"
        )
    if context.fence.is_fenced and not name.startswith(_CONSUMER_GROUP_PREFIXES):
        return FencedError(context.config.broker_name)
    return None


def allows_fast_path(topic: TopicConfig, context: BrokerContext) -> bool:
    """Return whether a topic accepts sends and needs no routing by the general handler.

    The general handler may divert a message from a retry topic to the dead-letter topic. It also
    chooses the queue in a topic with priorities, checks lite topics, and applies `BacklogLimits`.
    """
    name = topic.name
    return (
        topic_rejection(name, topic, context) is None
        and not name.startswith(_CONSUMER_GROUP_PREFIXES)
        and not (
            topic.attributes and (topic.has_priorities or topic.is_lite or _guards_backlog(topic))
        )
    )


def _guards_backlog(topic: TopicConfig) -> bool:
    policy = policy_of(topic)
    return policy.keep_until_consumed or policy.has_backlog_limit
