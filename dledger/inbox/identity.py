"""The identity of a message in an inbox. No I/O.

Offsets and timestamps change when a message is retried, replayed or sent again, while its unique
key stays. The unique key alone is not enough, because RocketMQ's 4.x clients keep it when an
application changes a message object and sends it again, or forwards a received one. The identity
therefore also covers the topic and the content.

Inbox tables store these digests. A change to them makes every recorded message count as new.
"""

from __future__ import annotations

import functools
import hashlib
import logging
import re
from typing import Final

from dledger.codes import GROUP_TOPIC_PREFIXES
from dledger.errors import InvalidParameterError
from dledger.message import Property, ReceivedMessage, inflate
from dledger.message.records import before_hooks

logger = logging.getLogger(__name__)

ID_LENGTH: Final = 32
# Instrumentation rewrites these each time that it sees a message being sent. They are the fields of
# the propagators for W3C, B3, Jaeger, OpenTracing, AWS X-Ray, Google Cloud, Datadog and Sentry.
_TRACE_PROPERTY: Final = re.compile(
    r"traceparent|tracestate|baggage|b3|x-b3-.+|uber-trace-id|uberctx-.+|ot-(tracer|baggage)-.+"
    r"|x-amzn-trace-id|x-cloud-trace-context|x-datadog-.+|sentry-trace",
    re.ASCII | re.IGNORECASE,
)


def row_id(message: ReceivedMessage, scope: str | None, key: str | None) -> str:
    """Return the id that all copies of a message share within a scope, by default its group.

    It is lowercase hexadecimal, so no collation can make two ids equal.

    Raises:
        InvalidParameterError: An argument is invalid, or nothing identifies the message.
    """
    if not isinstance(message, ReceivedMessage):
        raise InvalidParameterError(
            f"cannot record a {type(message).__name__}: pass one ReceivedMessage"
        )
    group = message.delivery_state.group if message.delivery_state else ""
    if scope is None and group:
        scope = group
    if not (isinstance(scope, str) and scope):
        raise InvalidParameterError(
            f"invalid scope {scope!r:.40}: pass the name of the consumer group or the handler"
        )
    if group and group not in (groups := _groups_with(scope, message.topic)):
        if groups:
            logger.warning(
                "two consumer groups share an inbox scope, so each skips the messages that the "
                "other has recorded; omit `scope`, or pass one for each: scope=%r groups=%s,%s",
                *(scope, groups[0], group),
            )
        groups.append(group)
    message = before_hooks(message)
    if key is None:
        return _digest(scope, _original_topic(message), "message", *_content(message))
    if not (isinstance(key, str) and key):
        raise InvalidParameterError(f"invalid key {key!r:.40}: pass a string that is not empty")
    return _digest(scope, _original_topic(message), "key", key)


@functools.lru_cache(maxsize=1024)
def _groups_with(scope: str, topic: str) -> list[str]:
    """Return the list of this process's consumer groups that use a scope for a topic."""
    return []


def _original_topic(message: ReceivedMessage) -> str:
    if message.topic.startswith(GROUP_TOPIC_PREFIXES):
        return message.properties.get(Property.RETRY_TOPIC, message.topic)
    return message.topic


def _content(message: ReceivedMessage) -> list[str | bytes]:
    if not message.unique_key:
        raise InvalidParameterError(
            f"the message from topic {message.topic} has no unique key: pass a key of your own"
        )
    if not isinstance(message.body, bytes | bytearray | memoryview):
        raise InvalidParameterError(
            f"the message's body was replaced by a {type(message.body).__name__}: record the "
            "message first, replace the body in a hook, or pass a key of your own"
        )
    inflate(message)  # an administrator reads dead letters as they are stored
    own = sorted(message.user_properties.items())
    return [
        message.unique_key,
        message.lite_topic,
        message.tags,
        " ".join(message.keys),
        str(message.flag),
        message.body,
        *(text for pair in own if not _TRACE_PROPERTY.fullmatch(pair[0]) for text in pair),
    ]


def _digest(*parts: str | bytes) -> str:
    digest = hashlib.blake2b(digest_size=ID_LENGTH // 2)
    for part in parts:
        data = part.encode(errors="surrogatepass") if isinstance(part, str) else part
        digest.update(len(data).to_bytes(8, "big"))
        digest.update(data)
    return digest.hexdigest()
