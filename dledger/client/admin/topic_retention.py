"""Reading and changing the retention policies of topics."""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Final

from msgspec.structs import replace

from dledger import retention
from dledger.arguments import checked_methods
from dledger.attributes import (
    ATTRIBUTES,
    PROTECTED,
    TopicOptions,
    changes_for,
    check_unprotected,
    in_stages,
    value_of,
)
from dledger.client.admin.backlogs import query_leaders
from dledger.client.admin.deletions import delete_everywhere
from dledger.client.admin.topology import Topology
from dledger.client.cluster.fan_out import fan_out
from dledger.client.cluster.session import ClientSession
from dledger.codes import EXT_DEFAULT_RETENTION_MS, RequestCode, ResponseCode
from dledger.errors import (
    BrokerResponseError,
    DLedgerError,
    InvalidParameterError,
    TopicNotFoundError,
)
from dledger.lifetime import Lifetime, LogLimits, check_change
from dledger.model import TopicConfig
from dledger.remoting.bodies.config_tables import decode_topic_config
from dledger.remoting.bodies.lists import decode_group_list
from dledger.remoting.bodies.topic_groups import EXT_RELEASED, ReleaseTopicHeader
from dledger.remoting.headers import GetTopicConfigHeader, QueryTopicConsumersHeader, to_ext
from dledger.retention import RetentionPolicy

if TYPE_CHECKING:
    from dledger.client.admin.client import AsyncAdmin

# A request that only brokers know which support a feature level. Those check the level themselves.
_PROBES: Final = {
    3: RequestCode.GET_RETENTION_RISKS,
    4: RequestCode.GET_TOPIC_GROUPS,
    5: RequestCode.GET_GROUP_FILTER,
}


def lifetimes_after(
    configs: Mapping[str, TopicConfig],
    changes: Mapping[str, str | None],
    default_ms: Mapping[str, int],
    broker_names: Iterable[str],
) -> dict[str, tuple[Lifetime, Lifetime]]:
    """Return a topic's lifetime before and after a change of its attributes, by broker group.

    Raises:
        InvalidParameterError: It is shorter, and any of `configs` protects the topic.
    """

    def changed(topic: TopicConfig, texts: Mapping[str, str | None]) -> TopicConfig:
        merged = {**topic.attributes, **texts}
        return replace(topic, attributes={name: text for name, text in merged.items() if text})

    found, protection = {}, {PROTECTED: "true"} if _is_protected(configs) else {}
    for name in broker_names:
        before, log = changed(configs[name], protection), LogLimits(default_ms.get(name, math.inf))
        check_change(before, after := changed(before, changes), log)
        found[name] = Lifetime.of(before, log), Lifetime.of(after, log)
    return found


def _is_protected(configs: Mapping[str, TopicConfig]) -> bool:
    return any(value_of(each.attributes, PROTECTED) for each in configs.values())


@checked_methods
class TopicRetention:
    """Interface to the retention policies of topics, from `AsyncAdmin.retention`.

    Methods raise the same errors as `AsyncAdmin`, and `TopicNotFoundError` for an unknown topic.
    """

    def __init__(self, session: ClientSession, admin: AsyncAdmin) -> None:
        self._session = session
        self._admin = admin

    async def get(self, topic: str) -> dict[str, RetentionPolicy]:
        """Return the policy in effect for a topic, by broker group."""
        default = retention.default_policy(topic)
        configs = await self._admin.topic(topic)
        return {
            name: retention.parse_policy(config.attributes, default)
            for name, config in configs.items()
        }

    async def default_ms(self, topic: str) -> dict[str, int]:
        """Return the retention that applies unless the topic has its own, by broker group.

        Older brokers do not report it, and are omitted.
        """
        found, header = {}, GetTopicConfigHeader(topic=topic)
        for name in await self._admin.topic(topic):
            response = await self._session.call_leader(name, RequestCode.GET_TOPIC_CONFIG, header)
            if value := response.ext.get(EXT_DEFAULT_RETENTION_MS):
                found[name] = int(value)
        return found

    async def set(
        self,
        topic: str,
        *,
        retention_s: float | None = None,
        keep_until_consumed: bool | None = None,
        backlog_messages_max: int | None = None,
        backlog_bytes_max: int | None = None,
        ttl_s: float | None = None,
        dead_letter_expired: bool | None = None,
        dedup_window_s: float | None = None,
        broker_names: Sequence[str] | None = None,
    ) -> None:
        """Change the given settings of a topic. A number of 0 restores the default.

        Args:
            topic: The topic's name.
            retention_s: The age at which messages are deleted; `math.inf` means never. Lowering it
                also deletes existing messages.
            keep_until_consumed: Keep older messages until every consumer group has acknowledged
                them, and while the topic has no consumer group.
            backlog_messages_max, backlog_bytes_max: Refuse sends that would take the unconsumed
                messages in a broker group beyond this limit.
            ttl_s: The time to live of messages that have none of their own.
            dead_letter_expired: Dead-letter expired messages instead of skipping them.
            dedup_window_s: How long the deduplication ids of new messages are remembered.
            broker_names: The broker groups to change. Defaults to all that have the topic.

        Raises:
            InvalidParameterError: A value is invalid, or a broker would ignore it. Nothing took
                effect.
            PartlyDoneError: A broker group is down, and may have the topic.

        Durability:
            On return, a majority of each broker group has committed the change.
        """
        options = TopicOptions(
            retention_s=retention_s,
            keep_until_consumed=keep_until_consumed,
            backlog_messages_max=backlog_messages_max,
            backlog_bytes_max=backlog_bytes_max,
            ttl_s=ttl_s,
            dead_letter_expired=dead_letter_expired,
            dedup_window_s=dedup_window_s,
        )
        await self.set_options(topic, options, broker_names)

    async def set_options(
        self, topic: str, options: TopicOptions, broker_names: Sequence[str] | None = None
    ) -> None:
        """Like `set`, for any of the attributes that `AsyncAdmin.create_topic` takes."""
        changes, configs = changes_for(options), await self._admin.topic(topic)
        names = list(configs if broker_names is None else broker_names)
        if missing := [name for name in names if name not in configs]:
            raise TopicNotFoundError(f"broker group {missing[0]} has no topic {topic}")
        if not changes:
            return
        await self.check_supported(topic, changes, names)

        if _is_protected(configs):
            lifetimes_after(configs, changes, await self.default_ms(topic), names)

        async def change(stage: Mapping[str, str | None], name: str) -> None:
            await Topology(self._session).change(name, configs[name], stage)

        for stage in in_stages(changes):
            if broker_names is None:
                await self._session.change_groups(partial(change, stage), names)
            else:
                await fan_out(names, partial(change, stage))

    async def check_supported(
        self, topic: str, changes: Mapping[str, str | None], names: Sequence[str]
    ) -> None:
        """Raise `InvalidParameterError` if one of the broker groups would ignore an attribute."""
        levels = {
            ATTRIBUTES[name].level: name for name, text in changes.items() if text is not None
        }
        if level := max(levels, default=0):
            for name in names:
                if not await self._knows(name, _PROBES[level], topic):
                    raise InvalidParameterError(
                        f"broker group {name} would ignore {levels[level]}: upgrade it first"
                    )

    async def waiting_for(self, topic: str) -> dict[str, list[str]]:
        """Return the sorted names of the consumer groups that a topic waits for, by broker group.

        Their unacknowledged messages are the topic's backlog, and outlive the retention if the
        topic is kept until consumed. Groups that the user may not see are left out.
        """
        header, found = QueryTopicConsumersHeader(topic=topic, sharing_only=True), {}
        for name in await self._admin.topic(topic):
            try:
                response = await self._session.call_leader(
                    name, RequestCode.GET_TOPIC_GROUPS, header
                )
            except BrokerResponseError as error:
                if error.code != ResponseCode.REQUEST_CODE_NOT_SUPPORTED:
                    raise
                response = await self._session.call_leader(
                    name, RequestCode.QUERY_TOPIC_CONSUME_BY_WHO, header
                )
            found[name] = decode_group_list(response.body)
        return found

    async def release(self, topic: str, group: str) -> bool:
        """Stop keeping a topic's messages for a consumer group. Return whether it was waited for.

        The group keeps its offsets and its other topics. The topic waits for it again as soon as it
        subscribes, commits or pops. The topic need not exist. The call can be repeated.

        Raises:
            BrokerResponseError: A member of the group still subscribes to the topic, or a broker
                group is not upgraded.
            PartlyDoneError: As for `AsyncAdmin.delete_topic`.

        Durability:
            On return, a majority of each broker group has committed the change.
        """
        code, header = RequestCode.RELEASE_TOPIC, ReleaseTopicHeader(topic=topic, group=group)

        async def release(name: str, ext: Mapping[str, str]) -> Mapping[str, str]:
            return (await self._session.call_leader(name, code, {**to_ext(header), **ext})).ext

        found = await delete_everywhere(self._session, release)
        return any(ext.get(EXT_RELEASED) == "1" for ext in found.values())

    async def check_unprotected(self, topic: str, action: str) -> None:
        """Raise `InvalidParameterError` if a broker group that responds protects a topic.

        Call it before deleting anything: a broker group may have missed the protection.
        """
        code, header = RequestCode.GET_TOPIC_CONFIG, {"topic": topic}
        configs: Mapping[str, TopicConfig] = {}
        with suppress(DLedgerError):
            configs = (await query_leaders(self._session, code, header, decode_topic_config)).found
        for config in configs.values():
            check_unprotected(config, action)

    async def _knows(self, broker_name: str, code: RequestCode, topic: str) -> bool:
        try:
            await self._session.call_leader(broker_name, code, {"topic": topic, "group": "probe"})
        except BrokerResponseError as error:
            if error.code == ResponseCode.REQUEST_CODE_NOT_SUPPORTED:
                return False
            if error.code != ResponseCode.NO_PERMISSION:  # a denial shows that it knows the request
                raise
        return True
