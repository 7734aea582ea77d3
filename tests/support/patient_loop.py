"""Event loops for clients, on whose clock every response arrives promptly.

A send that the broker refuses lasts until its timeout, so tests of refusals use short timeouts.
If the machine stalls during a request, an ordinary loop reports an unknown outcome instead of the
refusal. These loops wait for the response. The servers keep their real clocks.
"""

import asyncio
from collections import deque
from contextlib import contextmanager
from unittest import mock

from dledger.client.sync import background_loop
from dledger.remoting.client import LONG_POLLS
from dledger.remoting.connection import Link
from tests.support.steady_loop import SteadyLoop

RESPONSE_MAX_S = 0.05  # maximum time counted for one request


class PatientLoop(SteadyLoop):
    """Steady loop whose clock also stops while a response is late."""

    def __init__(self):
        self.requests = deque()  # link, request id and time of sending, oldest first
        super().__init__()

    def count_at_most(self, seconds):
        while self.requests:
            link, opaque, sent_s = self.requests[0]
            if opaque in link._waiters:
                seconds = min(seconds, max(0.0, sent_s + RESPONSE_MAX_S - self.time()))
                break
            self.requests.popleft()
        super().count_at_most(seconds)


@contextmanager
def patient_loops():
    """Give each new blocking client, and `asyncio.run`, a `PatientLoop`."""
    send = Link._send

    def record_and_send(link, code, opaque, *rest, **options):
        loop = asyncio.get_running_loop()
        if isinstance(loop, PatientLoop) and code not in LONG_POLLS:
            loop.requests.append((link, opaque, loop.time()))
        send(link, code, opaque, *rest, **options)

    with (
        mock.patch.object(background_loop, "_new_loop", PatientLoop),
        mock.patch.object(asyncio.events, "new_event_loop", PatientLoop),
        mock.patch.object(Link, "_send", record_and_send),
    ):
        yield
