"""Validation of a consumer's subscriptions with the brokers (CHECK_CLIENT_CONFIG)."""

from __future__ import annotations

import logging
from collections.abc import Iterable

import msgspec

from dledger.client.cluster.session import ClientSession
from dledger.client.consumer.filters import SQL, Subscription
from dledger.codes import RequestCode, ResponseCode
from dledger.errors import (
    BrokerResponseError,
    DLedgerError,
    NotAdmittedError,
    NotPermittedError,
    RouteNotFoundError,
)
from dledger.remoting.bodies.clients import SubscriptionData

logger = logging.getLogger(__name__)

_CHECK_S = 3.0
_DIFFERS = ResponseCode.ILLEGAL_OPERATION
_AUTH_ERRORS = (NotAdmittedError, NotPermittedError)


def to_subscription_data(subscription: Subscription) -> SubscriptionData:
    """Convert a subscription to the form used in heartbeats and checks."""
    return SubscriptionData(
        topic=subscription.topic,
        expression=subscription.expression,
        tags=list(subscription.tags),
        codes=list(subscription.codes),
        version=subscription.version,
        expression_type=subscription.expression_type,
    )


async def prefetch_route(session: ClientSession, topic: str) -> None:
    """Fetch a topic's route, tolerating a missing topic or unreachable nameservers.

    Raises:
        NotAdmittedError, NotPermittedError: The nameservers deny the client access.
    """
    try:
        await session.route(topic)
    except _AUTH_ERRORS:
        raise
    except RouteNotFoundError:
        await session.register_with_all_groups()
    except DLedgerError as error:
        logger.info(
            "cannot fetch the route of a subscribed topic yet: topic=%s error=%s", topic, error
        )


async def check_subscription(
    session: ClientSession, group: str, subscription: Subscription
) -> None:
    """Validate an SQL filter with each broker group, skipping unreachable ones.

    Raises:
        BrokerResponseError: SUBSCRIPTION_PARSE_FAILED if the filter is invalid, or SYSTEM_ERROR if
            the broker does not support SQL filters.
    """
    route = session.routes.route(subscription.topic)
    if subscription.expression_type != SQL or route is None:
        return
    for name in session.prefer_led(route.groups):
        try:
            await _request(session, group, subscription, name)
        except BrokerResponseError:
            raise
        except DLedgerError as error:
            logger.info("cannot validate the subscription: broker=%s error=%s", name, error)


async def check_consistent_filters(
    session: ClientSession, group: str, subscriptions: Iterable[Subscription]
) -> None:
    """Check that no filter would narrow the consumer group's, and that access is allowed.

    Call this before the first heartbeat, which adds the filters to the group's, and again after it,
    because members that start together all pass the first check. The check passes if the broker is
    unreachable.

    Raises:
        BrokerResponseError: A filter is refused; the remark names the group's and the remedy.
        NotAdmittedError, NotPermittedError: See `check_access`.
    """
    for subscription in subscriptions:
        error = await _check_with_leader(session, group, subscription)
        differs = isinstance(error, BrokerResponseError) and error.code == _DIFFERS
        if error is not None and (differs or isinstance(error, _AUTH_ERRORS)):
            raise error


async def check_access(
    session: ClientSession, group: str, subscriptions: Iterable[Subscription]
) -> None:
    """Check that the brokers allow this client to consume.

    Raises:
        NotAdmittedError: The user is unknown or the secret is wrong.
        NotPermittedError: The user lacks a permission.
    """
    for subscription in subscriptions:
        error = await _check_with_leader(session, group, subscription)
        if isinstance(error, _AUTH_ERRORS):
            raise error


async def _check_with_leader(
    session: ClientSession, group: str, subscription: Subscription
) -> DLedgerError | None:
    """Have one broker group's leader validate a subscription's filter; return any error."""
    route = session.routes.route(subscription.topic)
    for name in sorted(route.groups if route else ()):
        if session.has_leader(name):
            try:
                await _request(session, group, subscription, name)
            except DLedgerError as error:
                logger.info("subscription check failed: broker=%s error=%s", name, error)
                return error
            return None
    return None


async def _request(
    session: ClientSession, group: str, subscription: Subscription, broker_name: str
) -> None:
    body = msgspec.json.encode(
        {
            "clientId": session.client_id,
            "group": group,
            "subscriptionData": msgspec.to_builtins(to_subscription_data(subscription)),
        }
    )
    code = RequestCode.CHECK_CLIENT_CONFIG
    await session.call_leader(broker_name, code, None, body, timeout_s=_CHECK_S)
