"""Creation of existing topics and consumer groups in a newly added broker group."""

from __future__ import annotations

from collections.abc import Collection
from typing import TYPE_CHECKING

from broker.system_topics import is_system_group, is_system_topic
from cli.errors import UsageError

if TYPE_CHECKING:
    from dledger.client.admin.client import AsyncAdmin
    from dledger.model import TopicConfig

_MADE_BY_BROKERS = ("%RETRY%", "%DLQ%")  # created with the first member or dead letter


async def extend(admin: AsyncAdmin, broker_name: str, names: Collection[str] = ()) -> list[str]:
    """Create the topics and consumer groups of the other broker groups in `broker_name`.

    Args:
        admin: A started client.
        broker_name: The new broker group.
        names: The topics to extend. Default: all user topics.

    Returns:
        The sorted names of the topics created.

    Raises:
        UsageError: The broker group or a topic does not exist.
    """
    brokers = (await admin.cluster()).brokers
    if broker_name not in brokers:
        raise UsageError(f"there is no broker group {broker_name}; known: {sorted(brokers)}")
    topology = admin.topology()
    found: dict[str, TopicConfig] = {}
    for other in sorted(brokers):
        if other != broker_name:
            for name, config in (await topology.topics(other)).items():
                found.setdefault(name, config)
    unknown = sorted(set(names) - set(found))
    if unknown:
        raise UsageError(
            f"cannot extend {', '.join(unknown)}: no other broker group has such a topic"
        )
    cluster = brokers[broker_name].cluster
    chosen = names or [
        name
        for name in found
        if not name.startswith(_MADE_BY_BROKERS)
        and not any(
            is_system_topic(name, cluster_name=cluster, broker_name=other) for other in brokers
        )
    ]
    # Create consumer groups first: consumers may connect as soon as a topic exists.
    groups = [group for group in await admin.groups() if not is_system_group(group.name)]
    await topology.extend_groups(broker_name, groups)
    return sorted(await topology.extend(broker_name, [found[name] for name in chosen]))
