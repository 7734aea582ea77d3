"""Escaping of untrusted text for terminals and logs.

Control characters can drive a terminal or forge a log line. Bidirectional overrides and Unicode
line separators can change how the surrounding text reads.
"""

from __future__ import annotations

from typing import Final

_UNSAFE: Final = (*range(0x20), *range(0x7F, 0xA0), *range(0x2028, 0x202F), *range(0x2066, 0x206A))
_JSON: Final = {code: f"\\u{code:04x}" for code in _UNSAFE}
_LINE: Final = {code: ascii(chr(code))[1:-1] for code in _UNSAFE} | {0x0D: "\\x0d"}
_TEXT: Final = {code: escape for code, escape in _LINE.items() if chr(code) not in "\n\t"}


def escape_text(text: str) -> str:
    """Escape unsafe characters, except newlines and tabs."""
    return text.translate(_TEXT)


def escape_line(text: str) -> str:
    """Escape unsafe characters, including newlines and tabs."""
    return text.translate(_LINE)


def escape_json(document: str) -> str:
    """Escape unsafe characters in a one-line JSON document without changing its value."""
    return document.translate(_JSON)
