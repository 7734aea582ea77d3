"""File systems for the export of a log whose disk may have unreadable sectors (`EIO`)."""

from __future__ import annotations

import errno
from typing import Final

from store.filesystem import Mapping, OsFileSystem

_BLOCK_BYTES: Final = 4096
_STEP_BYTES: Final = 1 << 20


class CheckingFileSystem(OsFileSystem):
    """Fails to map a file with an unreadable sector, whose page would raise SIGBUS."""

    def map(self, file: int, size_bytes: int) -> Mapping:
        """Read the first `size_bytes` bytes, and then map them."""
        position = 0
        # A read ends early before an unreadable block. Only the next one fails.
        while position < size_bytes and (data := self.read(file, position, _STEP_BYTES)):
            position += len(data)
        return super().map(file, size_bytes)


class ZeroFillingFileSystem(OsFileSystem):
    """Reads zeros for unreadable blocks. Never open a log with it: that could truncate the log."""

    def read(self, file: int, position: int, size_bytes: int) -> bytes:
        """Read `size_bytes` bytes, or fewer at the end of the file."""
        if len(data := self._try_read(file, position, size_bytes)) == size_bytes:
            return data
        blocks, end = [], min(position + size_bytes, self.size(file))
        while position < end:
            size = min(_BLOCK_BYTES - position % _BLOCK_BYTES, end - position)
            blocks.append(self._try_read(file, position, size).ljust(size, b"\0"))
            position += size
        return b"".join(blocks)

    def _try_read(self, file: int, position: int, size_bytes: int) -> bytes:
        try:
            return super().read(file, position, size_bytes)
        except OSError as error:
            if error.errno != errno.EIO:
                raise
        return b""
