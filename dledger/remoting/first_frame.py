"""The first request of a connection. Until it is whole, the connection is a stranger's.

Whoever has sent a request may send more of any size at once. Before that, frames of up to 16 MiB
that never end would let anybody fill the server's memory: so of each address only a few large ones
are read at a time, the others wait for their turn, and all are given up after a while.
"""

from __future__ import annotations

import asyncio
from typing import Any

from dledger.tls.entrance import Stranger
from dledger.tls.layer import MakeProtocol
from dledger.tls.strangers import Strangers, source_of

PORT = "remoting"  # as the entrance calls it
SMALL_BYTES = 64 * 1024
LARGE_MAX = 8  # of one address at a time
_TOTAL_BYTES = 4  # how a frame begins: with the length of what follows


class FirstFrames:
    """The connections of one server whose first request is still on its way."""

    def __init__(self, strangers: Strangers[Stranger], frame_bytes_max: int) -> None:
        self.strangers = strangers
        self.frame_bytes_max = frame_bytes_max
        self._large: dict[str, int] = {}  # being read, by address
        self._waiting: dict[str, dict[FirstFrame, None]] = {}  # the first comes first

    def begin_large(self, frame: FirstFrame, source: str) -> bool:
        """Returns whether a large frame may be read on; if not, it is told when it may."""
        if self._large.get(source, 0) >= LARGE_MAX:
            self._waiting.setdefault(source, {})[frame] = None
            return False
        self._large[source] = self._large.get(source, 0) + 1
        return True

    def end_large(self, source: str) -> None:
        """Gives the place of a large frame to the next one of that address."""
        waiting = self._waiting.get(source)
        if waiting:
            following = next(iter(waiting))
            self.forget(following, source)
            following.go_on()
            return
        self._large[source] -= 1
        if not self._large[source]:
            del self._large[source]

    def forget(self, frame: FirstFrame, source: str) -> None:
        """Lets a frame wait no longer."""
        waiting = self._waiting[source]
        del waiting[frame]
        if not waiting:
            del self._waiting[source]


class FirstFrame(asyncio.Protocol):
    """Gathers the first frame, then leaves the connection to the protocol that it is for."""

    def __init__(self, frames: FirstFrames, make: MakeProtocol) -> None:
        self.port = PORT
        self._frames = frames
        self._make = make
        self._transport: Any = None
        self._host = ""
        self._pieces: list[bytes] = []
        self._size = 0
        self._is_large = False  # has a place among the large ones
        self._is_waiting = False  # for such a place
        self._timer: asyncio.TimerHandle | None = None

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Joins the strangers."""
        self._transport = transport
        peer = transport.get_extra_info("peername")
        self._host = str(peer[0]) if isinstance(peer, (tuple, list)) and peer else ""
        strangers = self._frames.strangers
        self._timer = asyncio.get_running_loop().call_later(strangers.limits.silent_s, self.abort)
        gone = strangers.came(self, self._host)
        if gone is not None:
            gone.abort()

    def data_received(self, data: bytes) -> None:
        """Takes bytes, and hands over all that came once the first frame is whole."""
        self._pieces.append(data)
        self._size += len(data)
        if self._size < _TOTAL_BYTES:
            return
        if len(self._pieces[0]) < _TOTAL_BYTES:
            self._pieces = [b"".join(self._pieces)]
        total = int.from_bytes(self._pieces[0][:_TOTAL_BYTES])
        # What is no frame is for the protocol to refuse.
        if self._size >= _TOTAL_BYTES + total or total > self._frames.frame_bytes_max:
            self._hand_over()
        elif self._size > SMALL_BYTES and not self._is_large and not self._is_waiting:
            self._is_large = self._frames.begin_large(self, source_of(self._host))
            if not self._is_large:
                self._is_waiting = True
                self._transport.pause_reading()

    def connection_lost(self, exc: Exception | None) -> None:
        """Leaves without having asked for anything."""
        self._leave()

    def abort(self) -> None:
        """Ends the connection."""
        self._leave()
        self._transport.abort()

    def go_on(self) -> None:
        """Is given a place among the large frames."""
        self._is_waiting = False
        self._is_large = True
        self._transport.resume_reading()

    def _hand_over(self) -> None:
        data = self._pieces[0] if len(self._pieces) == 1 else b"".join(self._pieces)
        self._leave()
        protocol: Any = self._make()
        self._transport.set_protocol(protocol)
        protocol.connection_made(self._transport)
        protocol.data_received(data)

    def _leave(self) -> None:
        self._frames.strangers.left(self, self._host)
        self._pieces.clear()
        if self._is_waiting:
            self._is_waiting = False
            self._frames.forget(self, source_of(self._host))
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        if self._is_large:
            self._is_large = False
            self._frames.end_large(source_of(self._host))
