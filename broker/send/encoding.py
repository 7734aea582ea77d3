"""The encoded form of a send, in which admission checks it and the appender stores it. No I/O."""

from __future__ import annotations

from dataclasses import dataclass
from enum import IntEnum, auto

from msgspec.structs import replace

from broker.append.validation import EncodedRequest, MessageEncoder
from broker.delays.admission import Delays, as_scheduled
from broker.messages.delays import Schedule
from broker.replicated.messages_command import Messages
from dledger.model import TopicConfig
from dledger.remoting.send_codec import SendHeader


class Origin(IntEnum):
    """The source of a send, which decides the limits that apply to it. The strictest is first.

    Attributes:
        PRODUCER: Every limit applies.
        OUTPUT: A consumer needs the send to finish a message, so it may take more of the disk; see
            `broker.append.kept_share`.
        EXEMPT_OUTPUT: An output that no backlog limit refuses; see `broker.send.backlog_limits`.
        PENDING_OUTPUT: An output that passed admission before its input was acknowledged. Only the
            disk and the topic's quota can make it wait.
    """

    PRODUCER = auto()
    OUTPUT = auto()
    EXEMPT_OUTPUT = auto()
    PENDING_OUTPUT = auto()

    @property
    def is_output(self) -> bool:
        """Whether a consumer needs the send to finish a message."""
        return self is not Origin.PRODUCER

    @property
    def is_exempt(self) -> bool:
        """Whether no backlog limit refuses the send."""
        return self in (Origin.EXEMPT_OUTPUT, Origin.PENDING_OUTPUT)


@dataclass(slots=True)
class EncodedSend:
    """The messages of a request for one queue.

    Attributes:
        topic: The topic from which consumers will get the messages.
        header, body: As in the request. `header.batch` says whether `body` is a batch.
        target, target_queue_id: Where the messages are stored. That is an internal topic if the
            message is delayed or transactional.
        schedule: The due time of a delayed message.
    """

    topic: TopicConfig
    origin: Origin
    header: SendHeader
    body: bytes
    encoded: EncodedRequest
    target: TopicConfig
    target_queue_id: int
    schedule: Schedule | None = None

    @property
    def count(self) -> int:
        """The number of messages."""
        return len(self.encoded.messages)

    @property
    def messages(self) -> Messages:
        """The messages as they are appended to `target`."""
        schedule = self.schedule
        return (self.encoded if schedule is None else as_scheduled(self.encoded, schedule)).messages


class SendEncoder:
    """Encoder of the sends that are not transactional."""

    def __init__(self, encoder: MessageEncoder, delays: Delays) -> None:
        self._encoder = encoder
        self._delays = delays

    def encode(
        self,
        topic: TopicConfig,
        queue_id: int,
        origin: Origin,
        header: SendHeader,
        body: bytes,
        born_host: bytes,
    ) -> EncodedSend:
        """Validate and encode a send. Raises like `MessageEncoder.encode` and `Delays.plan`."""
        target, fields, schedule = topic, header, None
        if not header.batch:
            schedule = self._delays.plan(header.properties, topic=topic.name, queue_id=queue_id)
        if schedule is not None:
            target, queue_id = self._delays.topic_of(schedule), schedule.queue_id
            fields = replace(header, properties=schedule.properties)
        encoded = self._encoder.encode(
            fields,
            body,
            topic=target.name,
            queue_id=queue_id,
            born_host=born_host,
            is_batch=header.batch,
        )
        return EncodedSend(topic, origin, header, body, encoded, target, queue_id, schedule)
