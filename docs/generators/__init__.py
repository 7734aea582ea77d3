"""Generators of the pages in docs/reference. `make docs` runs them.

Each module has a function `pages` that returns the text of its pages by file name.
"""

from __future__ import annotations

from pathlib import Path
from typing import Final

from docs.generators import (
    api,
    attributes,
    broker_settings,
    client_settings,
    commands,
    errors,
    metrics,
)

DIRECTORY: Final = Path(__file__).parent.parent / "reference"
NOTICE: Final = "<!-- Generated from the code by `make docs`. Do not edit. -->"


def pages() -> dict[Path, str]:
    """Return the text of every reference page by path."""
    return {
        DIRECTORY / name: f"{NOTICE}\n\n{text}\n"
        for module in (api, attributes, broker_settings, client_settings, commands, errors, metrics)
        for name, text in module.pages().items()
    }
