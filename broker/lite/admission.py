"""The checks that every request of a lite consumer must pass."""

from __future__ import annotations

from typing import Final

from broker.context import BrokerContext
from broker.messages.lite_rules import GroupRules, group_rules, not_a_parent
from broker.pull.admission import readable_topic
from broker.replicated.feature_levels import Level
from broker.replicated.lite_table import QUEUE_ID
from dledger.errors import InvalidParameterError
from dledger.lite import BIND_TOPIC
from dledger.model import TopicConfig

CLIENT_ID_LENGTH_MAX: Final = 1024


def admit_consumer(
    context: BrokerContext, topic_name: str, group: str, client_id: str
) -> tuple[TopicConfig, GroupRules]:
    """Return the parent topic and the consumer group's rules.

    Raises:
        DLedgerError: The client may not consume these lite topics.
    """
    topic = readable_topic(context, topic_name, QUEUE_ID)
    if not topic.is_lite or context.store.level < Level.TOPIC_POLICIES:
        raise InvalidParameterError(str(not_a_parent(topic.name)))
    if not 0 < len(client_id) <= CLIENT_ID_LENGTH_MAX:
        raise InvalidParameterError(f"a client id must have 1 to {CLIENT_ID_LENGTH_MAX} characters")
    rules = group_rules(context.store.group(group))
    if rules.parent not in ("", topic.name):
        raise InvalidParameterError(
            f"consumer group {group} is bound to another topic than {topic.name}: see its "
            f"attribute {BIND_TOPIC}"
        )
    return topic, rules
