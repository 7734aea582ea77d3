"""The topic list and the topic page."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping, Sequence
from dataclasses import replace
from operator import attrgetter
from typing import TYPE_CHECKING, Final

from starlette.requests import Request
from starlette.responses import Response

from broker.filters.tags import SubscriptionParseError
from broker.messages.retention_policy import policy_of
from broker.system_topics import is_system_topic
from cli.topic_options import describe_policy
from cli.web import browsing
from cli.web.browsing import Filter, Found
from cli.web.charts import charts
from cli.web.context import Console
from cli.web.formatting import link, moment_ms
from cli.web.listing import Listing
from cli.web.overview import Overview, TopicRow
from cli.web.pages.home import group_listing
from cli.web.sessions import Session
from dledger.attributes import QUOTA_BYTES, QUOTA_MESSAGES
from dledger.codes import GROUP_TOPIC_PREFIXES, Permission
from dledger.errors import BrokerResponseError, InvalidParameterError

if TYPE_CHECKING:
    from dledger.client.admin.client import AsyncAdmin
    from dledger.client.results import QueueBounds
    from dledger.remoting.bodies.duplicates import Duplicates
    from dledger.remoting.bodies.lite_reports import LiteTopicList

KEY_MATCHES_MAX: Final = 64
LITE_TOPICS_SHOWN: Final = 25
_COLUMNS: Final = ("name", "queues", "messages", "size_bytes", "rate", "lag")
_FILTERS: Final = ("tag", "key", "sql", "text")


async def topics(console: Console, request: Request, session: Session) -> Response:
    """Render the topic list."""
    overview = await session.viewer.overview()
    shows_all = request.query_params.get("all") == "1"
    rows = await topic_rows(session.viewer.admin, overview)
    listing = Listing(
        (row for row in rows if shows_all or not row.is_internal),
        request.url.path,
        request.query_params,
        text=attrgetter("name"),
        columns={name: attrgetter(name) for name in _COLUMNS},
    )
    return console.render(
        "topics.html", request, session, overview=overview, topics=listing, shows_all=shows_all
    )


async def topic_rows(admin: AsyncAdmin, overview: Overview) -> list[TopicRow]:
    """Return the topics. From older brokers, only their names and queue counts are known."""
    if overview.topics is not None or overview.failure:
        return list((overview.topics or {}).values())
    brokers = (await admin.cluster()).brokers
    rows: dict[str, TopicRow] = {}
    for each in await admin.describe_topics():
        cluster = brokers[each.broker_name].cluster if each.broker_name in brokers else ""
        is_internal = each.name.startswith(GROUP_TOPIC_PREFIXES) or is_system_topic(
            each.name, cluster_name=cluster, broker_name=each.broker_name
        )
        row = rows.get(each.name, TopicRow(name=each.name, is_internal=is_internal))
        rows[each.name] = replace(row, queues=row.queues + each.read_queue_count)
    return list(rows.values())


async def topic(console: Console, request: Request, session: Session) -> Response:
    """Render a topic's messages, consumer groups, settings and queues."""
    query, admin = request.query_params, session.viewer.admin
    name = query.get("name", "")
    bounds, (settings, is_lite), overview = await asyncio.gather(
        admin.bounds(name), _settings(admin, name), session.viewer.overview()
    )
    lite_after, lite_prefix = query.get("lite_after", ""), query.get("lite_prefix", "").strip()
    lite = await _lite_topics(admin, name, lite_after, lite_prefix) if is_lite else None
    wanted = Filter(**{field: query.get(field, "").strip() for field in _FILTERS})
    found, failure = Found([]), ""
    try:
        found = await _messages(admin, name, bounds, wanted, query)
    except BrokerResponseError as error:
        failure = error.remark
    except (InvalidParameterError, SubscriptionParseError) as error:
        failure = str(error)
    row = (overview.topics or {}).get(name)
    lags = {} if row is None else row.lags
    kept = {field: query.get(field, "") for field in (*_FILTERS, "since")}
    is_tail = query.get("tail") == "1"
    return console.render(
        "topic.html",
        request,
        session,
        name=name,
        row=row,
        overview=overview,
        queues=Listing(
            bounds,
            request.url.path,
            query,
            text=lambda each: f"{each.queue.broker_name} {each.queue.queue_id}",
            columns={"queue": attrgetter("queue"), "count": lambda b: b.offset_max - b.offset_min},
            prefix="queue-",
        ),
        held=sum(each.offset_max - each.offset_min for each in bounds),
        groups=group_listing(request, (group for group in overview.groups if group.name in lags)),
        settings=settings,
        lite=lite,
        lite_after=lite_after,
        lite_prefix=lite_prefix,
        duplicates=await _duplicates(admin, name),
        key_duplicates=await _duplicates(admin, name, wanted.key) if wanted.key else None,
        found=found,
        failure=failure,
        kept=kept,
        is_filtered=bool(wanted),
        is_capped=bool(wanted.key) and found.scanned >= KEY_MATCHES_MAX and not found.cursor,
        is_tail=is_tail,
        is_first=not query.get("cursor"),
        is_live=is_tail or not (any(kept.values()) or query.get("cursor")),
        tail_link=link("/topic", name=name, **{**kept, "since": ""}, tail="" if is_tail else "1"),
        charts=charts(session.viewer.history.of(("topic", name)), overview.at_ms),
    )


async def _messages(
    admin: AsyncAdmin,
    name: str,
    bounds: Sequence[QueueBounds],
    wanted: Filter,
    query: Mapping[str, str],
) -> Found:
    since_ms, cursor = moment_ms(query.get("since", "")), query.get("cursor", "")
    if wanted.key and not cursor:  # the key index finds messages beyond any scan limit
        found = await admin.messages_by_key(
            name, wanted.key, count_max=KEY_MATCHES_MAX, begin_ms=since_ms or 0
        )
        if found:
            shown = [message for message in found if wanted.accepts(message)]
            return Found(shown[::-1] if since_ms is None else shown, len(found))
    count_max = browsing.TAIL_COUNT_MAX if query.get("tail") else browsing.SCAN_COUNT_MAX
    return await browsing.scan(
        admin, bounds, wanted, since_ms=since_ms, cursor=cursor, count_max=count_max
    )


async def _lite_topics(
    admin: AsyncAdmin, name: str, after: str, prefix: str
) -> LiteTopicList | str:
    """Return a page of a parent's lite topics, or the reason why there is none."""
    try:
        return await admin.lite_topics(
            name, after=after, prefix=prefix, count_max=LITE_TOPICS_SHOWN
        )
    except BrokerResponseError as error:
        return error.remark
    except InvalidParameterError as error:
        return str(error)


async def _duplicates(admin: AsyncAdmin, name: str, search: str = "") -> Duplicates | None:
    """Return a topic's duplicates, or None if the brokers refuse or are too old to tell."""
    try:
        return await admin.duplicates(name, search=search)
    except BrokerResponseError:
        return None


async def _settings(admin: AsyncAdmin, name: str) -> tuple[dict[str, str], bool]:
    """Describe a topic's settings, and return whether it is a parent of lite topics.

    A setting has several values if the topic's broker groups differ.
    """
    try:
        configs = await admin.topic(name)
        defaults = await admin.retention().default_ms(name)
        waiting = await admin.retention().waiting_for(name)
    except BrokerResponseError as error:
        return {"Unknown": error.remark}, False
    found = {
        "Queues": [f"{config.write_queue_count} in {group}" for group, config in configs.items()],
        "Permission": [_permission(config.permission) for config in configs.values()],
        "Retention": [
            describe_policy(each, defaults.get(group)) for group, each in configs.items()
        ],
        "Quota": [_quota(config.attributes) for config in configs.values()],
    }
    if any(policy_of(config).keep_until_consumed for config in configs.values()):
        found["Kept for"] = [", ".join(each) or "the first group" for each in waiting.values()]
    texts = {label: " / ".join(sorted(set(values))) for label, values in found.items()}
    return texts, any(config.is_lite for config in configs.values())


def _permission(bits: int) -> str:
    names = [
        name for name, bit in (("read", Permission.READ), ("write", Permission.WRITE)) if bits & bit
    ]
    return " and ".join(names) or "none"


def _quota(attributes: Mapping[str, str]) -> str:
    units = ((QUOTA_MESSAGES, "msg/s"), (QUOTA_BYTES, "B/s"))
    return (
        ", ".join(f"{attributes[key]} {unit}" for key, unit in units if key in attributes) or "none"
    )
