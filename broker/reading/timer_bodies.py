"""Verified reads of the messages of pending timers."""

from __future__ import annotations

from broker.interfaces import LogView
from dledger.errors import OffsetOutOfRangeError, RemoteProtocolError
from dledger.message import Property, decode_stored, stored_physical_offset
from store.state.timer_rows import DamagedTimerError, Location, Timer
from store.state.timer_table import TimerReader


class TimerBodies:
    """The only source of a timer's message, whether it is delivered, copied or shown.

    The log verifies the messages that it returns. An inline message is therefore read from the log
    too, while its segment exists. After that, only its body has a checksum; its target topic and
    unique key are compared with the indexes.

    Attributes:
        has_found_damage: Whether a read has failed because of this replica's state. Unlike damage
            in the log, this is not repaired from a peer. Cleared by `TimerUpkeep`.
    """

    def __init__(self, timers: TimerReader, log: LogView) -> None:
        self._timers = timers
        self._log = log
        self.has_found_damage = False

    def read(self, timer: Timer) -> bytes:
        """Return the stored message of a timer, which must be from this loop iteration.

        Raises:
            DamagedTimerError: The timer's row is damaged, or the log lacks its message.
            StoreError: As for `CommitLog.read`.
        """
        try:
            location = timer.location()
            if location is None:
                self._timers.check(timer.key)
                if timer.origin < self._log.offset_min:
                    return _verified_inline(timer)
                location = Location(timer.origin, len(timer.row))
            return self._from_log(timer, location)
        except DamagedTimerError:
            self.has_found_damage = True
            raise

    def find(self, unique_key: str) -> list[tuple[Timer, bytes]]:
        """Return the timers that `TimerReader.find` does, with their messages. Raises as `read`."""
        return [(timer, self.read(timer)) for timer in self._timers.find(unique_key.encode())]

    def _from_log(self, timer: Timer, location: Location) -> bytes:
        try:
            stored = bytes(self._log.read(*location))
        except OffsetOutOfRangeError as error:
            raise DamagedTimerError(timer.key, str(error)) from error
        if stored_physical_offset(stored) != timer.origin:
            raise DamagedTimerError(timer.key, "it refers to another message in the log")
        return stored


def _verified_inline(timer: Timer) -> bytes:
    try:
        message = decode_stored(timer.row, decompress=False, verify_crc=True)
    except RemoteProtocolError as error:
        raise DamagedTimerError(timer.key, str(error)) from error
    if message.physical_offset != timer.origin:
        raise DamagedTimerError(timer.key, "its physical offset differs from its key")
    if not message.properties.get(Property.REAL_QUEUE_ID, "").isdigit():
        raise DamagedTimerError(timer.key, "it has no target queue")
    return timer.row
