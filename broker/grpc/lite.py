"""Handler for SyncLiteSubscription, and the notices to lite consumers that were evicted."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, cast

from broker.context import BrokerContext
from broker.grpc.authorization import MEMBERSHIP
from broker.grpc.client_adapters import GrpcClient
from broker.grpc.heartbeats import OK
from broker.grpc.message_validation import group_name, topic_name
from broker.grpc.service import ServiceCall, rpc
from broker.grpc.statuses import CallRefusedError
from broker.grpc.topic_locations import TopicLocator
from dledger.codes import RequestCode
from dledger.errors import InvalidParameterError
from dledger.grpc import definitions_pb2 as pb
from dledger.grpc.codes import Code, LiteSubscriptionAction
from dledger.lite import check_subscribed_name
from dledger.remoting.bodies.lite import (
    EXT_EVICTED,
    Action,
    OffsetOption,
    SubscriptionChange,
    SubscriptionHeader,
    encode_subscription_changes,
)


class GrpcLiteHandlers:
    """Handler that changes the subscriptions of 5.x lite consumers."""

    def __init__(self, context: BrokerContext, groups: TopicLocator) -> None:
        self._context = context
        self._groups = groups

    @rpc(
        "SyncLiteSubscription",
        pb.SyncLiteSubscriptionRequest,
        pb.SyncLiteSubscriptionResponse,
        requires=[MEMBERSHIP],
    )
    async def sync(self, call: ServiceCall, request: pb.SyncLiteSubscriptionRequest) -> None:
        """Add, remove or renew subscriptions.

        Most clients call only their configured address, which may belong to another broker group
        than the parent topic.
        """
        change = _change_of(request, call.client)
        code, body = RequestCode.LITE_SUBSCRIPTION_CTL, encode_subscription_changes(change)
        is_here = self._context.store.topic(change.topic) is not None
        others = [] if is_here else await self._groups.others(change.topic, None)
        ext: Mapping[str, Any]
        if others:
            name = others[0].broker_name
            ext = (
                await self._groups.request(name, change.topic, code, SubscriptionHeader(), body)
            ).ext
        else:
            ext = (await call.request(code, SubscriptionHeader(), body)).ext
        notify_evicted(call.client, ext)
        call.reply(pb.SyncLiteSubscriptionResponse(status=OK))


def notify_evicted(client: GrpcClient, ext: Mapping[str, Any]) -> None:
    """Tell a client to drop the lite topics that a response lists as taken over."""
    for name in filter(None, ext.get(EXT_EVICTED, "").split(",")):
        client.send_oneway(RequestCode.NOTIFY_UNSUBSCRIBE_LITE, {"liteTopic": name})


def _change_of(request: pb.SyncLiteSubscriptionRequest, client: GrpcClient) -> SubscriptionChange:
    try:
        action = LiteSubscriptionAction(request.action)
    except ValueError:
        raise CallRefusedError(Code.BAD_REQUEST, f"unknown action {request.action}") from None
    listed = list(request.lite_topic_set)
    is_python_add = client.language == "PYTHON" and action is LiteSubscriptionAction.PARTIAL_ADD
    if is_python_add and {len(name) for name in listed} == {1}:
        listed = ["".join(listed)]  # version 5.1.2 sends its one name as a list of characters
    try:
        names = [check_subscribed_name(name) for name in listed]
    except InvalidParameterError as error:
        raise CallRefusedError(Code.ILLEGAL_LITE_TOPIC, str(error)) from error
    kind = request.offset_option.WhichOneof("offset_type")
    option = kind and OffsetOption(cast("Any", kind.upper()), getattr(request.offset_option, kind))
    return SubscriptionChange(
        action=cast("Action", action.name),
        client_id=client.client_id,
        group=group_name(request.group),
        topic=topic_name(request.topic),
        lite_topics=names,
        offset_option=option or None,
    )
