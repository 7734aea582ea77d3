"""The version of this program. `pyproject.toml` takes it from here."""

from typing import Final

VERSION: Final = "0.2.0"
