"""Actions on single messages: retry, skip, dead-letter and send."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from typing import TYPE_CHECKING, Final

from cli.shell_quoting import command_line
from cli.web.actions.base import Action, Field, Preview, Values, to_group
from cli.web.formatting import link
from dledger.errors import InvalidParameterError
from dledger.message import RESERVED_PROPERTIES, Message

if TYPE_CHECKING:
    from dledger.client.admin.client import AsyncAdmin


def _of_message(verb: str, effects: Sequence[str]) -> Callable[..., Awaitable[Preview]]:
    async def preview(admin: AsyncAdmin, values: Values) -> Preview:
        message = await admin.message(values["id"])
        shown = " ".join(message.keys) or message.message_id
        texts = [text.format(group=values["group"], message=shown) for text in effects]
        command = command_line(f"message {verb}", message.offset_message_id, group=values["group"])
        return Preview(effects=texts, command=command)

    return preview


async def _retry(admin: AsyncAdmin, values: Values) -> str:
    message = await admin.message(values["id"])
    await admin.interventions().retry(values["group"], message)
    return f"{values['group']} gets the message again now"


async def _skip(admin: AsyncAdmin, values: Values) -> str:
    await admin.interventions().skip(values["group"], await admin.message(values["id"]))
    return f"{values['group']} continues after the message"


async def _give_up(admin: AsyncAdmin, values: Values) -> str:
    await admin.interventions().give_up(values["group"], await admin.message(values["id"]))
    return f"The message is among the dead letters of {values['group']}"


RETRY: Final = Action(
    title="Retry a message now",
    verb="Retry now",
    given=("group", "id"),
    preview=_of_message(
        "retry",
        (
            "{group} gets {message} at once, and not at the time for which it was due.",
            "Other groups and other messages are not touched.",
        ),
    ),
    apply=_retry,
    back=to_group,
)
SKIP: Final = Action(
    title="Skip a message",
    verb="Skip it",
    given=("group", "id"),
    preview=_of_message(
        "skip",
        (
            "{group} continues after {message} and does not get it again.",
            "A member that works on it now may still finish it.",
            "The message stays in its topic, for other groups too.",
        ),
    ),
    apply=_skip,
    back=to_group,
)
GIVE_UP: Final = Action(
    title="Move a message to the dead letters",
    verb="Move it",
    given=("group", "id"),
    preview=_of_message(
        "give-up",
        (
            "A copy of {message} goes to the dead letters of {group}, to be replayed later.",
            "{group} continues with the next message.",
        ),
    ),
    apply=_give_up,
    back=to_group,
)


# --- sending --------------------------------------------------------------------------------------


async def _resend_defaults(admin: AsyncAdmin, values: Values) -> Values:
    """Return the form values for resending an existing message.

    Raises:
        InvalidParameterError: The body is not UTF-8, so a form would corrupt it.
    """
    if not values.get("id"):
        return {}
    message = await admin.message(values["id"])
    try:
        body = message.body.decode()
    except UnicodeDecodeError:
        text = "the body is not UTF-8 text and cannot be edited here; use dledger produce --whole"
        raise InvalidParameterError(text) from None
    keys = " ".join(message.keys)
    return {"topic": message.topic, "body": body, "tag": message.tags, "key": keys}


async def _message(admin: AsyncAdmin, values: Values) -> Message:
    """Build the message from the form. A resent message keeps its user properties."""
    # Browsers submit line breaks as CRLF.
    body = values["body"].replace("\r\n", "\n").encode()
    kept: dict[str, str] = {}
    if values.get("id"):
        found = (await admin.message(values["id"])).properties
        kept = {name: text for name, text in found.items() if name not in RESERVED_PROPERTIES}
    keys, tag = values.get("key", "").split(), values.get("tag", "")
    return Message(values["topic"], body, tags=tag, keys=keys, properties=kept)


async def _preview_send(admin: AsyncAdmin, values: Values) -> Preview:
    message = await _message(admin, values)
    groups = await admin.topic_consumers(message.topic)
    effects = [
        f"A new message of {len(message.body):,} bytes goes to {message.topic}.",
        f"These groups get it: {', '.join(groups)}." if groups else "No group consumes the topic.",
    ]
    command = command_line(
        "produce",
        message.topic,
        stdin=message.body.decode(),
        whole=True,
        key=message.keys,
        tag=message.tags,
        property=[f"{name}={value}" for name, value in message.properties.items()],
    )
    return Preview(effects=effects, command=command)


async def _send(admin: AsyncAdmin, values: Values) -> str:
    message = await _message(admin, values)
    await admin.interventions().send(message, original_id=values.get("id", ""))
    return f"The message was sent to {values['topic']}"


SEND: Final = Action(
    title="Send a message",
    verb="Send",
    given=("id",),
    inputs=(
        Field(name="topic", label="Topic"),
        Field(name="key", label="Keys, with blanks between", is_optional=True),
        Field(name="tag", label="Tag", is_optional=True),
        Field(name="body", label="Body", kind="area"),
    ),
    defaults=_resend_defaults,
    preview=_preview_send,
    apply=_send,
    back=lambda values: link("/topic", name=values["topic"]),
)
