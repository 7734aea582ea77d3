"""The individual steps of adding, retiring and backing up broker groups."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Final

from dledger.access.audit import EXT_OPERATION_MESSAGE
from dledger.client.admin.group_filters import set_filters
from dledger.client.cluster.binding_requests import change_bindings
from dledger.client.cluster.routes import parse_order
from dledger.client.cluster.session import ClientSession
from dledger.codes import (
    EXT_PREVIEW,
    EXT_RETIRED,
    FENCED,
    FORGOTTEN_GROUPS_NAMESPACE,
    ORDER_TOPIC_NAMESPACE,
    RETIRED,
    WRITE_WIPED_NAMESPACE,
    ResponseCode,
)
from dledger.codes import RequestCode as Code
from dledger.errors import BrokerResponseError
from dledger.remoting.bodies.dedup import BlockedOutputs, CopiedIds, CopyIds
from dledger.remoting.bodies.migration import (
    CopyUsers,
    Metadata,
    MoveMessages,
    Remaining,
    RemainingQuery,
    decode_body,
    encode_body,
)
from dledger.remoting.bodies.pop import BindingChange, RequestMode, encode_request_mode
from dledger.remoting.bodies.topic_groups import Filters
from dledger.remoting.broker_groups import key_values, remembered_groups
from dledger.remoting.commands import Ext
from dledger.remoting.headers import HoldCommitsHeader, to_ext
from dledger.remoting.nameserver_headers import DeleteKvConfigHeader, WritePermissionHeader
from dledger.teams import Team, TeamChange

TIMEOUT_S: Final = 30.0  # of one step, across failovers in both broker groups


class Migration:
    """Interface for moving state between broker groups, from `AsyncAdmin.migration`.

    `dledger broker-group add` and `retire` combine these steps. Every step may be repeated. Methods
    raise the same errors as `AsyncAdmin`.
    """

    def __init__(self, session: ClientSession) -> None:
        self._session = session

    async def metadata(self, broker_name: str) -> Metadata:
        """Return a broker group's topics, consumer groups, settings and users."""
        return await self._call(broker_name, Code.GET_METADATA, None, Metadata)

    async def copy_users(self, source: str, target: str) -> list[str]:
        """Create the users of `source` that `target` lacks, and return their names.

        The users keep their secrets and rules. The caller must be a super user in `source`.
        """
        return await self._call(source, Code.COPY_USERS, CopyUsers(target), list[str])

    async def set_settings(self, broker_name: str, settings: Mapping[str, str]) -> None:
        """Change replicated settings of one broker group."""
        body = _properties(settings)
        await self._session.call_leader(broker_name, Code.UPDATE_BROKER_CONFIG, None, body)

    async def preview_settings(
        self, broker_name: str, changes: Mapping[str, str]
    ) -> dict[str, str] | None:
        """Return a leader's settings as they would be after any changes; None if it is too old.

        Raises:
            BrokerResponseError: It would refuse the changes.
        """
        ext = {EXT_PREVIEW: True} if changes else {}
        body = _properties(changes)
        response = await self._session.call_leader(broker_name, Code.GET_BROKER_CONFIG, ext, body)
        settings = (line.partition("=")[::2] for line in bytes(response.body).decode().splitlines())
        return dict(settings) if ext.keys() <= response.ext.keys() else None

    async def create_team(self, broker_name: str, team: Team) -> None:
        """Create a team in one broker group."""
        body = encode_body(TeamChange(team.name, team.prefixes, {**team.quotas}))
        await self._session.call_leader(broker_name, Code.SET_TEAM, None, body)

    async def set_request_mode(self, broker_name: str, mode: RequestMode) -> None:
        """Set whether a consumer group pulls or pops a topic in one broker group."""
        code = Code.SET_MESSAGE_REQUEST_MODE
        await self._session.call_leader(broker_name, code, None, encode_request_mode(mode))

    async def set_filters(self, broker_name: str, group: str, topic: str, filters: Filters) -> None:
        """Replace a consumer group's filter for a topic in one broker group."""
        await set_filters(self._session, broker_name, group, topic, filters)

    async def remaining(self, broker_name: str, consumers: dict[str, list[str]]) -> Remaining:
        """Count the messages that would be lost with a broker group.

        Args:
            broker_name: The broker group.
            consumers: By topic, the consumer groups that have offsets in other broker groups.
        """
        query = RemainingQuery(consumers)
        return await self._call(broker_name, Code.GET_REMAINING_MESSAGES, query, Remaining)

    async def move(self, source: str, request: MoveMessages) -> int:
        """Move one batch of messages out of `source`, and return its size: 0 if none is left.

        Durability:
            On return, a majority of the target has committed the messages. After an error, they may
            be in both broker groups.
        """
        return await self._call(source, Code.MOVE_MESSAGES, request, int)

    async def copy_dedup_ids(self, source: str, request: CopyIds) -> CopiedIds:
        """Copy one batch of deduplication ids out of `source`.

        Durability:
            On return, a majority of each target has committed the ids.
        """
        return await self._call(source, Code.COPY_DEDUP_IDS, request, CopiedIds)

    async def remove_dedup_peer(
        self, broker_name: str, peer: str, *, is_retired: bool = False
    ) -> None:
        """Make a broker group stop looking up deduplication ids in `peer`, which may be itself.

        `is_retired` tells backups that `peer` has left the cluster without any message.
        """
        ext = {EXT_RETIRED: "1"} if is_retired else None
        await self._call_if_supported(broker_name, Code.REMOVE_DEDUP_PEER, peer, ext)

    async def copy_bindings(self, source: str, target: str, topic: str, queue: str) -> bool:
        """Make `target` route from an exchange's topic to a task queue, if `source` does.

        Returns:
            False if that is needed but impossible, because `target` lacks the queue's topic.
        """
        original = await change_bindings(self._session, source, topic, queue, BindingChange())
        if not original.rules:
            return True
        change = BindingChange(add=original.rules, takes_over=True, from_start=True)
        copy = await change_bindings(self._session, target, topic, queue, change)
        return copy.rules is not None

    async def blocked_outputs(self, broker_name: str) -> list[BlockedOutputs]:
        """Return the outputs of ack-and-send that a broker group fails to forward to others."""
        return await self._call(broker_name, Code.GET_BLOCKED_OUTPUTS, None, list[BlockedOutputs])

    async def drop_blocked_outputs(
        self, broker_name: str, number: int, unique_key: str = ""
    ) -> bool:
        """Delete one entry of `blocked_outputs` for good; return False if it is no longer one.

        Pass the last of its `unique_keys`, because a forced switch assigns its number again.
        """
        ext = {EXT_OPERATION_MESSAGE: unique_key} if unique_key else None
        return await self._call(broker_name, Code.DROP_BLOCKED_OUTPUTS, number, bool, ext)

    async def set_routed(self, broker_name: str, is_routed: bool) -> None:
        """Make all nameservers include a broker group in producers' routes, or leave it out."""
        code = Code.ADD_WRITE_PERM_OF_BROKER if is_routed else Code.WIPE_WRITE_PERM_OF_BROKER
        header = WritePermissionHeader(broker_name=broker_name)
        await self._session.request_all_nameservers(code, header)

    async def record_retirement(self, broker_name: str) -> None:
        """Tell the nameservers that a broker group's retirement is complete."""
        ext = {**to_ext(WritePermissionHeader(broker_name=broker_name)), EXT_RETIRED: "1"}
        await self._session.request_all_nameservers(Code.WIPE_WRITE_PERM_OF_BROKER, ext)

    async def retired(self) -> set[str]:
        """Return the broker groups whose retirement is recorded as complete."""
        return {name for name, value in (await self._marks()).items() if value == RETIRED}

    async def set_retired(self, broker_name: str, is_retired: bool) -> None:
        """Make a broker group refuse all new messages, even retries, or accept them again."""
        await self._session.call_leader(
            broker_name, Code.SET_RETIRED, None, encode_body(is_retired), timeout_s=TIMEOUT_S
        )

    async def copy_topic_groups(self, source: str, target: str) -> None:
        """Make the topics of `target` wait for the consumer groups that `source` waits for."""
        await self._session.call_leader(
            target, Code.ADOPT_TOPIC_GROUPS, None, encode_body(source), timeout_s=TIMEOUT_S
        )

    async def broker_groups(self) -> set[str]:
        """Return the broker groups that have registered and are not forgotten, even if down."""
        return await remembered_groups(self._session.request_nameserver)

    async def hold_commits(self, broker_name: str, hold_ms: int) -> int:
        """Return a broker group's commit index, and keep it for a moment. 0 ends such a hold."""
        header = to_ext(HoldCommitsHeader(hold_ms=hold_ms))
        response = await self._session.call_leader(broker_name, Code.HOLD_COMMITS, header)
        return decode_body(response.body, int)

    async def unrouted(self) -> set[str]:
        """Return the broker groups that are left out of producers' routes."""
        return set(await self._key_values(WRITE_WIPED_NAMESPACE))

    async def fenced(self) -> set[str]:
        """Return the broker groups that are left out because they had been forgotten."""
        return {name for name, value in (await self._marks()).items() if value == FENCED}

    async def forgotten(self) -> set[str]:
        """Return the broker groups that have a tombstone, even if no server has fenced them."""
        return set(await self._key_values(FORGOTTEN_GROUPS_NAMESPACE))

    async def unfence(self, broker_name: str, consumers: dict[str, list[str]]) -> None:
        """Make a broker group that had been forgotten accept sends, and route them to it.

        `consumers` is as for `remaining`.
        """
        tombstone = DeleteKvConfigHeader(namespace=FORGOTTEN_GROUPS_NAMESPACE, key=broker_name)
        await self._session.request_all_nameservers(Code.DELETE_KV_CONFIG, tombstone)
        await self._call_if_supported(broker_name, Code.UNFENCE, consumers)
        await self.set_routed(broker_name, True)

    async def prefer_routed(self, broker_names: Sequence[str]) -> list[str]:
        """Return those of the broker groups that get sends, or all if none is known to."""
        unrouted = await self._marks() if len(broker_names) > 1 else {}
        return [name for name in broker_names if name not in unrouted] or list(broker_names)

    async def order_topics(self) -> dict[str, dict[str, int]]:
        """Return the fixed queue counts of every order topic, by topic and broker group."""
        found = await self._key_values(ORDER_TOPIC_NAMESPACE)
        return {topic: parse_order(text) for topic, text in found.items()}

    async def _call[T](
        self, broker_name: str, code: Code, body: object, result: type[T], ext: Ext = None
    ) -> T:
        response = await self._session.call_leader(
            broker_name, code, ext, encode_body(body), timeout_s=TIMEOUT_S
        )
        return decode_body(response.body, result)

    async def _call_if_supported(
        self, broker_name: str, code: Code, body: object, ext: dict[str, str] | None = None
    ) -> None:
        try:
            await self._session.call_leader(broker_name, code, ext, encode_body(body))
        except BrokerResponseError as error:
            if error.code != ResponseCode.REQUEST_CODE_NOT_SUPPORTED:
                raise

    async def _marks(self) -> dict[str, str]:
        try:
            return await self._key_values(WRITE_WIPED_NAMESPACE)
        except BrokerResponseError as error:
            if error.code != ResponseCode.NO_PERMISSION:
                raise
            return {}  # only an earlier release hides the table

    async def _key_values(self, namespace: str) -> dict[str, str]:
        return await key_values(self._session.request_nameserver, namespace)


def _properties(settings: Mapping[str, str]) -> bytes:
    return "".join(f"{name}={value}\n" for name, value in settings.items()).encode()
