"""Decoding of text files as editors and shells save them: with byte-order marks, CRLF or CR."""

from __future__ import annotations

import codecs
from pathlib import Path
from typing import Final

# The mark of UTF-32 LE begins with that of UTF-16 LE, so it comes first.
BYTE_ORDER_MARKS: Final = {
    codecs.BOM_UTF8: "utf-8",
    codecs.BOM_UTF32_LE: "utf-32-le",
    codecs.BOM_UTF32_BE: "utf-32-be",
    codecs.BOM_UTF16_LE: "utf-16-le",
    codecs.BOM_UTF16_BE: "utf-16-be",
}
WIDE_RULE: Final = "is UTF-16 or UTF-32, as `>` writes it in Windows PowerShell: save it as UTF-8"


def marked_encoding(data: bytes) -> str | None:
    """Return the encoding that a byte-order mark at the start of `data` names, or None."""
    return next((name for mark, name in BYTE_ORDER_MARKS.items() if data.startswith(mark)), None)


def decode_text(data: bytes, errors: str = "strict") -> str:
    """Decode UTF-8, or the encoding that a byte-order mark names, and end all lines with LF.

    Raises:
        ValueError: The bytes are not such text. The message continues a file's name.
    """
    encoding = marked_encoding(data) or "utf-8"
    try:
        text = data.decode(encoding, errors)
    except UnicodeDecodeError as error:
        line = data[: error.start].decode(encoding).count("\n") + 1
        raise ValueError(
            f"is not {encoding.upper()} text (line {line}): save it as UTF-8"
        ) from error
    if "\0" in text and errors == "strict":
        raise ValueError("contains NUL, like UTF-16 without a byte-order mark: save it as UTF-8")
    return text.removeprefix("\ufeff").replace("\r\n", "\n").replace("\r", "\n")


def is_wide(path: Path) -> bool:
    """Return whether a file begins with the byte-order mark of UTF-16 or UTF-32."""
    try:
        with path.open("rb") as file:
            return marked_encoding(file.read(4)) not in (None, "utf-8")
    except OSError:
        return False
