"""Asks the brokers of a topic whether they can serve a subscription, before anything is read."""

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
from dledger.remoting.bodies import SubscriptionData

logger = logging.getLogger(__name__)

_CHECK_S = 3.0
_DIFFERS = ResponseCode.ILLEGAL_OPERATION
_UNWELCOME = (NotAdmittedError, NotPermittedError)


def wire(subscription: Subscription) -> SubscriptionData:
    """Returns a subscription as heartbeats and checks carry it."""
    return SubscriptionData(
        topic=subscription.topic,
        expression=subscription.expression,
        tags=list(subscription.tags),
        codes=list(subscription.codes),
        version=subscription.version,
        expression_type=subscription.expression_type,
    )


async def look_for(session: ClientSession, topic: str) -> None:
    """Asks for a topic's route, which a consumer can do without at first.

    Raises:
        NotAdmittedError, NotPermittedError: The nameservers know the client, and refuse it.
    """
    try:
        await session.route(topic)
    except _UNWELCOME:
        raise
    except RouteNotFoundError:
        await session.meet_groups()
    except DLedgerError as error:
        logger.info("no route yet topic=%s error=%s", topic, error)


async def check_subscription(
    session: ClientSession, group: str, subscription: Subscription
) -> None:
    """Raises if a broker refuses a condition in SQL; brokers that do not answer refuse nothing.

    Raises:
        BrokerResponseError: 23: the condition makes no sense; 1: the broker has no SQL filters.
    """
    route = session.routes.route(subscription.topic)
    if subscription.expression_type != SQL or route is None:
        return
    for name in sorted(route.groups):
        try:
            await _ask(session, group, subscription, name)
        except BrokerResponseError:
            raise
        except DLedgerError as error:
            logger.info("subscription not checked broker=%s error=%s", name, error)


async def check_agreement(
    session: ClientSession, group: str, subscriptions: Iterable[Subscription]
) -> None:
    """Raises if earlier members of the group filter a topic in another way, or it may not join.

    To be asked by a member, so that of two that come together one is told. Brokers that do not
    answer, and those of Apache, refuse nothing.

    Raises:
        BrokerResponseError: Somebody does; the text says who and what.
        NotAdmittedError, NotPermittedError: As `check_welcome`.
    """
    for subscription in subscriptions:
        error = await _objection(session, group, subscription)
        differs = isinstance(error, BrokerResponseError) and error.code == _DIFFERS
        if error is not None and (differs or isinstance(error, _UNWELCOME)):
            raise error


async def check_welcome(
    session: ClientSession, group: str, subscriptions: Iterable[Subscription]
) -> None:
    """Raises if a broker does not let this client consume.

    Raises:
        NotAdmittedError: It does not know the user, or the secret is wrong.
        NotPermittedError: The user lacks a right.
    """
    for subscription in subscriptions:
        error = await _objection(session, group, subscription)
        if isinstance(error, _UNWELCOME):
            raise error


async def _objection(
    session: ClientSession, group: str, subscription: Subscription
) -> DLedgerError | None:
    """Returns what the first leader that is known has against a subscription."""
    route = session.routes.route(subscription.topic)
    for name in sorted(route.groups if route else ()):
        if session.has_leader(name):
            try:
                await _ask(session, group, subscription, name)
            except DLedgerError as error:
                logger.info("subscription refused or not checked broker=%s error=%s", name, error)
                return error
            return None
    return None


async def _ask(
    session: ClientSession, group: str, subscription: Subscription, broker_name: str
) -> None:
    body = msgspec.json.encode(
        {
            "clientId": session.client_id,
            "group": group,
            "subscriptionData": msgspec.to_builtins(wire(subscription)),
        }
    )
    code = RequestCode.CHECK_CLIENT_CONFIG
    await session.call_leader(broker_name, code, None, body, timeout_s=_CHECK_S)
