"""The module names of released versions can still be imported."""

from importlib import import_module

import pytest


@pytest.mark.parametrize(
    "name", ["layout", "members", "probe", "processes", "status", "supervisor"]
)
def test_a_moved_module_is_found_by_its_old_name(name: str) -> None:
    assert import_module(f"cli.{name}").__name__.startswith("cli.cluster.")
