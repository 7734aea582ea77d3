"""The producer of task workers, whose sends may be outputs: sends that finish a message."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator

from dledger.client.producer.producer import AsyncProducer
from dledger.codes import ResponseCode
from dledger.errors import BrokerResponseError, InvalidParameterError, MessageRejectedError


def is_invalid(error: BaseException) -> bool:
    """Return whether a send failed because of its message, so that repeating it is useless."""
    if isinstance(error, BrokerResponseError):
        return error.code == ResponseCode.MESSAGE_ILLEGAL
    return isinstance(error, MessageRejectedError | InvalidParameterError)


class OutputProducer(AsyncProducer):
    """A producer that can mark sends as outputs, which brokers accept beyond the usual limits."""

    @contextlib.contextmanager
    def sending_output(self, topic: str) -> Iterator[None]:
        """Mark the requests to a topic as outputs until the block ends. Thread-safe.

        Messages share requests, so concurrent sends to the topic are marked too.
        """
        outputs, token = self._sender.outputs, object()
        outputs[token] = topic
        try:
            yield
        finally:
            del outputs[token]
