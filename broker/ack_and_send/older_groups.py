"""Outputs for a broker group whose leader does not know FORWARD_OUTPUTS.

Such a version can lead again after outputs have become pending, during an upgrade or a rollback. It
has deduplication ids, so it gets the outputs as ordinary sends.
"""

from __future__ import annotations

from typing import Final

from msgspec import Struct, field
from msgspec.structs import asdict

from broker.ack_and_send.writer import Locations, header_of
from broker.dedup.table import digests_of
from broker.other_groups import OtherGroups, TargetUnavailableError
from dledger.codes import EXT_NO_FORWARD, RequestCode, ResponseCode
from dledger.remoting.bodies.dedup import FoundIds, OutputSet, StoredSend, join_ids
from dledger.remoting.bodies.migration import decode_body
from dledger.remoting.bodies.routes import TopicRouteData
from dledger.remoting.client import RemotingClient
from dledger.remoting.commands import Command
from dledger.remoting.error_responses import response_error
from dledger.remoting.headers import to_ext

_LEADER_ID: Final = 0


class _Receipt(Struct, kw_only=True):
    """The header of the response to a send."""

    unique_key: str = field(name="transactionId", default="")
    offset_message_id: str = field(name="msgId")
    queue_id: int = field(name="queueId")
    queue_offset: int = field(name="queueOffset")
    recall_handle: str = field(name="recallHandle", default="")


async def store(
    client: RemotingClient,
    name: str,
    route: TopicRouteData | None,
    sets: list[OutputSet],
    timeout_s: float,
) -> Locations:
    """Send the outputs for one topic, one after another, which keeps their order.

    Raises:
        DLedgerError: Some may be stored. The call can be repeated.
    """
    groups = () if route is None else route.broker_datas
    address = next((one.addresses.get(_LEADER_ID) for one in groups if one.broker_name == name), "")
    if not address:
        raise TargetUnavailableError(f"the topic's route has no leader of {name}")
    locations: Locations = []
    for each in sets:
        for output in each.outputs:
            ext = {**to_ext(header_of(each, output)), EXT_NO_FORWARD: "1"}
            body = join_ids([output.dedup_id], output.body)
            code = RequestCode.SEND_DEDUPLICATED
            response = await client.request(address, code, ext, body, timeout_s)
            if response.code != ResponseCode.SUCCESS:
                raise response_error(response, address)
            locations.append(_location(name, response))
    return locations


async def find(others: OtherGroups, name: str, outputs: OutputSet, timeout_s: float) -> Locations:
    """Return where a broker group has stored outputs."""
    digests = [digests_of(one.topic, [one.dedup_id.encode()])[0] for one in outputs.outputs]
    body = await others.call(name, RequestCode.FIND_DEDUP_IDS, digests, timeout_s=timeout_s)
    return [*map(decode_body(body, FoundIds).stored.get, digests)]


def _location(name: str, response: Command) -> StoredSend:
    if response.body:  # a duplicate
        return decode_body(response.body, tuple[StoredSend])[0]
    return StoredSend(**asdict(response.header(_Receipt)), broker_name=name, is_duplicate=False)
