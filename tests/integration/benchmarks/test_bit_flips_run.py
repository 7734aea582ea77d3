"""A short bit flip campaign passes, and fails if records are not verified."""

from __future__ import annotations

from pathlib import Path

import pytest

from benchmarks.bit_flips import BODY, run

pytestmark = pytest.mark.slow


def test_a_short_campaign_passes(tmp_path: Path) -> None:
    report = run(tmp_path, flip_count=12, seed=1)
    assert report["violation"] is None
    assert report["flips"].total() == 12
    assert report["logged"]["compactions"] > 0
    assert report["logged"]["repairs of log records"] > 0
    assert report["events"]["restores"] == 1


def test_the_campaign_fails_without_verification(tmp_path: Path) -> None:
    report = run(tmp_path, flip_count=200, seed=1, kinds=[BODY], verify=False)
    assert "wrong message" in report["violation"]
