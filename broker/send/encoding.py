"""The encoded form of a send, in which admission checks it and the appender stores it. No I/O."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from enum import IntEnum, auto

from msgspec.structs import replace

from broker.append.validation import EncodedRequest, MessageEncoder, split_batch
from broker.delays.admission import Delays, as_scheduled
from broker.replicated.messages_command import Messages
from broker.replicated.uniform_messages import UniformMessages
from dledger.codes import GROUP_TOPIC_PREFIXES
from dledger.model import TopicConfig
from dledger.remoting.send_codec import SendHeader


class Origin(IntEnum):
    """The source of a send, which decides the limits that apply to it. The strictest is first.

    Attributes:
        PRODUCER: Every limit applies.
        OUTPUT: A consumer needs the send to finish a message, so it may take more of the disk; see
            `broker.append.kept_share`.
        EXEMPT_OUTPUT: An output that no backlog limit refuses; see `broker.send.backlog_limits`.
        OLDEST_OUTPUT: An exempt output of the input that keeps its queue from shrinking. It has
            been admitted to the kept share as a copy.
        PENDING_OUTPUT: An output that passed admission before its input was acknowledged. Only the
            disk and the topic's quota can make it wait.
    """

    PRODUCER = auto()
    OUTPUT = auto()
    EXEMPT_OUTPUT = auto()
    OLDEST_OUTPUT = auto()
    PENDING_OUTPUT = auto()

    @property
    def is_output(self) -> bool:
        """Whether a consumer needs the send to finish a message."""
        return self is not Origin.PRODUCER

    @property
    def is_exempt(self) -> bool:
        """Whether no backlog limit refuses the send."""
        return self >= Origin.EXEMPT_OUTPUT


@dataclass(slots=True)
class EncodedSend:
    """The messages of a request for one queue.

    Attributes:
        topic: The topic from which consumers will get the messages.
        header, body: As in the request. `header.batch` says whether `body` is a batch.
        target, target_queue_id: Where the messages are stored. That is an internal topic if the
            message is delayed or transactional.
        due_ms: The due time of each message, if they are delayed.
    """

    topic: TopicConfig
    origin: Origin
    header: SendHeader
    body: bytes
    encoded: EncodedRequest
    target: TopicConfig
    target_queue_id: int
    due_ms: Sequence[int] = ()

    @property
    def count(self) -> int:
        """The number of messages."""
        return len(self.encoded.messages)

    @property
    def messages(self) -> Messages:
        """The messages as they are appended to `target`."""
        messages = self.encoded.messages
        if not self.due_ms or isinstance(messages, UniformMessages):  # these are never delayed
            return messages
        return list(map(as_scheduled, messages, self.due_ms, strict=True))


class SendEncoder:
    """Encoder of the sends that are not transactional."""

    def __init__(self, encoder: MessageEncoder, delays: Delays) -> None:
        self._encoder = encoder
        self._trusting = encoder.trusting()
        self._delays = delays
        self.encode_batch = encoder.encode_batch

    def encode(
        self,
        topic: TopicConfig,
        queue_id: int,
        origin: Origin,
        header: SendHeader,
        body: bytes,
        born_host: bytes,
        *,
        is_delayed: bool = False,
        is_trusted: bool = False,
    ) -> EncodedSend:
        """Validate and encode a send. Raises like `MessageEncoder.encode` and `Delays.plan_batch`.

        `is_delayed` says whether the request has `EXT_DELAYED`. A message keeps its former ID if
        `is_trusted`, and as a retry, whose sender names its origin anyway.
        """
        is_trusted = is_trusted or topic.name.startswith(GROUP_TOPIC_PREFIXES)
        encoder = self._trusting if is_trusted else self._encoder
        if header.batch and is_delayed:
            flags, bodies, sent = zip(*split_batch(header, body), strict=True)
            schedules = self._delays.plan_batch(sent, topic=topic.name, queue_id=queue_id)
            target, queue_id = self._delays.topic_of(schedules[0]), schedules[0].queue_id
            properties = [schedule.properties.encode() for schedule in schedules]
            elements = zip(flags, bodies, properties, strict=True)
            encoded = encoder.encode_each(
                header, elements, topic=target.name, queue_id=queue_id, born_host=born_host
            )
            due_ms = [schedule.deliver_ms for schedule in schedules]
            return EncodedSend(topic, origin, header, body, encoded, target, queue_id, due_ms)
        target, fields, schedule = topic, header, None
        if not header.batch:
            schedule = self._delays.plan(
                header.properties, topic=topic.name, queue_id=queue_id, must_wait=is_delayed
            )
        if schedule is not None:
            target, queue_id = self._delays.topic_of(schedule), schedule.queue_id
            fields = replace(header, properties=schedule.properties)
        encoded = encoder.encode(
            fields,
            body,
            topic=target.name,
            queue_id=queue_id,
            born_host=born_host,
            is_batch=header.batch,
        )
        due_ms = [] if schedule is None else [schedule.deliver_ms]
        return EncodedSend(topic, origin, header, body, encoded, target, queue_id, due_ms)
