"""Builds `dledger` command lines that are safe to paste into a shell.

Quoting alone is not enough: the terminal and the line editor act on control characters before the
shell parses any quote. A command line therefore consists of printable characters only.
"""

from __future__ import annotations

import shlex
from collections.abc import Sequence


def command_line(
    subcommand: str,
    *arguments: str,
    stdin: str | None = None,
    **options: str | bool | Sequence[str],
) -> str:
    """Return a command line, or "" if a value contains NUL, which no argument can carry.

    Args:
        subcommand: Trusted words, such as `topic create`.
        arguments: Positional arguments. They are never parsed as options.
        stdin: Text to pipe into the command.
        options: `yes=True` gives `--yes`, `key="a"` gives `--key a`, and a list repeats the
            option. False and "" omit it. A trailing underscore is dropped, as in `from_`.
    """
    named = [word for name, value in options.items() for word in _option(name, value)]
    if any(argument.startswith("-") for argument in arguments):
        words = [*named, "--", *arguments]
    else:
        words = [*arguments, *named]
    if any("\0" in word for word in words):
        return ""
    line = " ".join(["dledger", subcommand, *map(_quote, words)])
    if stdin is None:
        return line
    if _is_plain(stdin):
        return f"printf %s {_quote(stdin)} | {line}"
    return f"printf %b '{_octal_escapes(stdin, digits=4)}' | {line}"


def _option(name: str, value: str | bool | Sequence[str]) -> list[str]:
    option = "--" + name.removesuffix("_").replace("_", "-")
    if not value:
        return []
    if isinstance(value, bool):
        return [option]
    words: list[str] = []
    for text in [value] if isinstance(value, str) else value:
        words += [f"{option}={text}"] if text.startswith("-") else [option, text]
    return words


def _quote(word: str) -> str:
    return shlex.quote(word) if _is_plain(word) else f"$'{_octal_escapes(word, digits=3)}'"


def _is_plain(text: str) -> bool:
    # fish interprets backslashes inside single quotes; zsh expands a leading "=".
    return text.isprintable() and "\\" not in text and not text.startswith("=")


def _octal_escapes(text: str, *, digits: int) -> str:
    """Escape text with octal sequences, so that it is safe between single quotes in a shell."""
    return "".join(
        character
        if character.isprintable() and character not in "\\'!"
        else "".join(f"\\{byte:0{digits}o}" for byte in character.encode(errors="replace"))
        for character in text
    )
