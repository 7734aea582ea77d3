"""Parsers for the test reports of Maven and Go."""

from __future__ import annotations

import json
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Final
from xml.etree import ElementTree

PASSED: Final = ""  # any other outcome is a failure message
LENGTH: Final = 300


def of_maven(folder: Path) -> dict[str, str]:
    """Return each test's failure message, or `PASSED`, by class and method.

    Args:
        folder: The `surefire-reports` directory. Skipped tests are omitted from the result.
    """
    outcomes: dict[str, str] = {}
    for file in sorted(folder.glob("TEST-*.xml")):
        try:
            report = ElementTree.parse(file)  # noqa: S314 Maven's own
        except ElementTree.ParseError as error:  # Maven was stopped while it wrote the report
            outcomes[f"{file.stem.rpartition('.')[2]}."] = f"incomplete report: {error}"
            continue
        for case in report.iter("testcase"):
            if case.find("skipped") is not None:
                continue
            of_class = case.get("classname", "").rpartition(".")[2]
            problems = [case.find(kind) for kind in ("failure", "error")]
            problem = next((one for one in problems if one is not None), None)
            name = f"{of_class}.{case.get('name')}"
            outcomes[name] = PASSED if problem is None else _brief(problem)
    return outcomes


def of_go(lines: Iterable[str]) -> dict[str, str]:
    """Return each test's failure message, or `PASSED`, from `go test -json` output."""
    outcomes: dict[str, str] = {}
    said: dict[str, list[str]] = {}
    for record in _records(lines):
        name = record.get("Test")
        if not name:
            continue
        if record["Action"] == "output":
            said.setdefault(name, []).append(record["Output"])
        elif record["Action"] in ("pass", "fail"):
            is_good = record["Action"] == "pass"
            outcomes[name] = PASSED if is_good else "".join(said.get(name, []))[-LENGTH:]
    return outcomes


def _records(lines: Iterable[str]) -> Iterator[dict[str, str]]:
    for line in lines:
        if line.startswith("{"):
            yield json.loads(line)


def _brief(problem: ElementTree.Element) -> str:
    text = problem.get("message") or problem.text or problem.get("type") or "failed"
    return " ".join(text.split())[:LENGTH]
