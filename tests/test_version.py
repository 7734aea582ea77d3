"""Tests that the version tells releases and data formats apart, as pip and operators assume."""

from __future__ import annotations

import re

from packaging.version import Version

from broker.replicated.feature_levels import NEWEST, Level
from dledger.version import VERSION
from tests.support.released import RELEASES, ROOT

# The newest feature level of each minor version. Add rows, and never change one.
LEVELS = {"0.1": 0, "0.2": 3, "0.3": 4, "0.4": 5}


def test_a_new_feature_level_has_a_new_minor_version() -> None:
    version = Version(VERSION)
    assert LEVELS.get(f"{version.major}.{version.minor}") == NEWEST, (
        "raise the minor version in dledger/version.py, and add a row to LEVELS"
    )


def test_the_version_is_above_every_release() -> None:
    assert Version(VERSION) > max(map(Version, RELEASES.values()))


def test_the_manual_names_the_first_version_of_each_level() -> None:
    page = (ROOT / "docs/operations/upgrade.md").read_text()
    assert re.findall(r"^\| (\d+) \| ([\d.]+) \|", page, re.MULTILINE) == [
        (f"{level:d}", next(version for version, newest in LEVELS.items() if newest >= level))
        for level in Level
    ]


def test_the_changelog_has_a_section_for_each_version() -> None:
    sections = re.findall(r"^## (\S+)", (ROOT / "CHANGELOG.md").read_text(), re.MULTILINE)
    assert sections == [VERSION, *reversed(RELEASES.values())]


def test_the_manual_installs_this_version() -> None:
    text = "".join(page.read_text() for page in [ROOT / "README.md", *ROOT.glob("docs/**/*.md")])
    assert set(re.findall(r"dledger_mq-(\d[^-]*)-", text)) == {VERSION}
