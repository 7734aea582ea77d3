"""The package version, which `pyproject.toml` reads from here."""

from typing import Final

VERSION: Final = "0.4.0"
