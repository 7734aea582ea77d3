"""Declarations of options whose value is a path."""

from __future__ import annotations

from typing import Any

import typer

from dledger.config import expand_path


def file_option(flag: str, text: str) -> Any:
    """Declare an option whose value is a file, with `text` as its help. `~` is expanded."""
    return typer.Option(flag, metavar="FILE", parser=expand_path, help=text)


def directory_option(flag: str, text: str) -> Any:
    """Declare an option whose value is a directory, with `text` as its help. `~` is expanded."""
    return typer.Option(flag, metavar="DIR", parser=expand_path, help=text)
