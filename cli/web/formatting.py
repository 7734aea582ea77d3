"""How pages write things: ages, numbers, moments, reasons. Users' text is escaped, always. Pure."""

from __future__ import annotations

import datetime
import json
from collections.abc import Mapping
from typing import Final
from urllib.parse import urlencode

from markupsafe import Markup, escape

from cli.diagnosis.reasons import At, Reason, State
from cli.output import duration
from dledger.errors import InvalidParameterError

HEX_ROW: Final = 16
_SIZES: Final = ("bytes", "KiB", "MiB", "GiB", "TiB")
# Shapes beside the words: nobody has to tell colours apart.
MARKS: Final = {State.DONE: "✓", State.MOVING: "▸", State.WAITING: "◷", State.STUCK: "■"}
WORDS: Final = {
    State.DONE: "done",
    State.MOVING: "moving",
    State.WAITING: "waiting",
    State.STUCK: "stuck",
}


def age(milliseconds: float) -> str:
    """Returns a length of time in its two largest units: `2 d 5 h`."""
    return duration(milliseconds / 1000) or ""


def count(number: float) -> str:
    """Returns a number with its thousands apart."""
    number = round(number, 1)
    return f"{number:,.0f}" if number >= 10 or number == int(number) else f"{number:,.1f}"


def size(number: float) -> str:
    """Returns a number of bytes as people say it."""
    for unit in _SIZES:
        if number < 1024 or unit == _SIZES[-1]:
            return f"{number:.0f} {unit}" if unit == "bytes" else f"{number:.1f} {unit}"
        number /= 1024
    return ""


def moment(milliseconds: int) -> Markup:
    """Returns a time; the page's script writes it in the reader's zone."""
    if milliseconds <= 0:
        return Markup("-")
    try:
        at = datetime.datetime.fromtimestamp(milliseconds / 1000, datetime.UTC)
    except (ValueError, OverflowError, OSError):
        return Markup("-")
    text = at.isoformat(timespec="milliseconds")
    shown = at.strftime("%Y-%m-%d %H:%M:%S UTC")
    return Markup('<time datetime="{}" title="{}">{}</time>').format(text, shown, shown)


def moment_ms(text: str) -> int | None:
    """Returns the time in a form's field, in UTC as browsers send it; None if it is empty."""
    if not text:
        return None
    try:
        at = datetime.datetime.fromisoformat(text)
    except ValueError:
        raise InvalidParameterError(f"{text!r} is no time") from None
    if at.tzinfo is None:
        at = at.replace(tzinfo=datetime.UTC)
    return max(0, int(at.timestamp() * 1000))


def reason(why: Reason) -> Markup:
    """Returns a reason; what users wrote stands out and stays text."""
    parts: list[Markup] = []
    for words, value in why.pieces():
        parts.append(escape(words))
        if isinstance(value, At):
            parts.append(moment(value))
        elif value is not None:
            parts.append(Markup("<code>{}</code>").format(value))
    return Markup("").join(parts)


def state(of: State, word: str = "") -> Markup:
    """Returns a state as a word, by default its own, with a shape."""
    text = Markup('<span class="state {}"><i aria-hidden="true">{}</i>{}</span>')
    return text.format(WORDS[of], MARKS[of], word or WORDS[of])


def link(path: str, **fields: object) -> str:
    """Returns an address of ours; what is None or empty is left out."""
    given = {name: value for name, value in fields.items() if value not in (None, "")}
    return f"{path}?{urlencode(given)}" if given else path


def body_views(body: bytes) -> Mapping[str, str]:
    """Returns a body as people may want to read it: as JSON, as text if it is one, in hex."""
    views: dict[str, str] = {}
    try:
        text = body.decode()
    except UnicodeDecodeError:
        text = ""
    if text:
        try:
            parsed = json.loads(text)
        except (ValueError, RecursionError):
            parsed = None
        if isinstance(parsed, (dict, list)):
            views["JSON"] = json.dumps(parsed, ensure_ascii=False, indent=2)
        views["Text"] = text
    views["Hex"] = hex_dump(body)
    return views


def hex_dump(body: bytes) -> str:
    """Returns bytes in hexadecimal, with what can be read beside them."""
    lines = []
    for start in range(0, len(body), HEX_ROW):
        part = body[start : start + HEX_ROW]
        shown = "".join(chr(byte) if 0x20 <= byte < 0x7F else "." for byte in part)
        lines.append(f"{start:08x}  {part.hex(' '):<47}  {shown}")
    return "\n".join(lines)
