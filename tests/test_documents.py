"""Tests that references in the documentation resolve and generated pages are current."""

from __future__ import annotations

import dataclasses
import inspect
import itertools
import re
import runpy
import typing
from pathlib import Path
from types import ModuleType

import pytest
import typer.main

import dledger
import dledger.outbox
import dledger.testing
from broker.config import INTERNAL_SETTINGS, BrokerConfig
from cli.__main__ import app
from cli.command_groups import ALIASES
from cli.diagnosis import checks as diagnosis
from dledger.client import config as client_config
from dledger.findings import CATALOG, Kind
from docs import generators
from docs.generators import api
from jepsen_tests.controls import chosen
from jepsen_tests.nemeses.registry import NEMESES, parse_nemeses
from jepsen_tests.workloads.registry import find_workload

ROOT = Path(__file__).resolve().parent.parent
DOCUMENTS = [
    *sorted(ROOT.glob("*.md")),
    *sorted((ROOT / "docs").rglob("*.md")),
    ROOT / "benchmarks" / "peers" / "README.md",
    ROOT / "examples" / "README.md",
]
COMMANDS = typer.main.get_command(app)
REFERENCE = ROOT / "docs" / "reference"
ALERTS = ROOT / "deploy" / "prometheus" / "alerts.yaml"

FILE = re.compile(r"`(?!build/)([\w.-]+/[\w./-]+\.(?:py|md|sh|yaml|json))(?:::(\w+))?`")
LINK = re.compile(r"\]\(([^)#:]*)(?:#([^)]*))?\)")


@pytest.mark.parametrize("document", DOCUMENTS, ids=lambda path: path.name)
def test_named_files_and_links_exist(document: Path) -> None:
    text = document.read_text()
    for file, name in FILE.findall(text):
        assert (ROOT / file).is_file(), file
        if name:
            assert f"def {name}(" in (ROOT / file).read_text(), f"{file}::{name}"
    for target, heading in LINK.findall(text):
        page = document.parent / target if target else document
        assert page.exists(), target
        if heading:
            assert heading in headings(page.read_text()), f"{target}#{heading}"


def headings(text: str) -> set[str]:
    """Return the anchors of a page's headings."""
    titles = re.findall(r"^#+ (.*)$", text, re.MULTILINE)
    return {re.sub(r"[^\w -]", "", title).lower().replace(" ", "-") for title in titles}


@pytest.mark.parametrize("document", DOCUMENTS, ids=lambda path: path.name)
def test_named_workloads_and_faults_exist(document: Path) -> None:
    text = document.read_text().replace(" VALUE", "")  # the placeholder of the command reference
    for workload in re.findall(r"--workload ([\w-]+)", text):
        assert find_workload(workload)
    for nemeses in re.findall(r"--nemesis ([\w,]+)", text):
        assert set(parse_nemeses(nemeses)) <= set(NEMESES)
    for control in re.findall(r"controls [^`\n]*--only ([\w-]+)", text):
        assert chosen([control])


@pytest.mark.parametrize("document", [*DOCUMENTS, ALERTS], ids=lambda path: path.name)
def test_named_commands_and_their_options_exist(document: Path) -> None:
    check_commands(document.read_text())


def check_commands(text: str) -> None:
    root = COMMANDS
    for line in command_lines(text):
        words, command, options = line.split(), root, {"--help"}
        while words:
            options |= {name for each in command.params for name in each.opts + each.secondary_opts}
            if not getattr(command, "commands", {}) or not re.fullmatch(r"[a-z][a-z-]*", words[0]):
                break
            name = words.pop(0)
            name = ALIASES.get(name, name) if command is root else name
            assert name in command.commands, f"dledger {line}"
            command = command.commands[name]
        given = list(itertools.takewhile(lambda word: word[0] not in "-<>", words))
        taken = [each.nargs for each in command.params if each.param_type_name == "argument"]
        assert -1 in taken or len(given) <= sum(taken), f"dledger {line}: too many arguments"
        for option in re.findall(r"(?<![\w-])--[a-z][a-z-]*", " ".join(words)):
            assert option in options, f"dledger {line}: {option}"


def command_lines(text: str) -> list[str]:
    """Return the arguments of every `dledger` command line on a page."""
    text = re.sub(r"{{.*?}}", "NAME", text)  # Prometheus template placeholders
    blocks = re.findall(r"^```(\w*)\n(.*?)^```", text, re.MULTILINE | re.DOTALL)
    shell = "".join(block for language, block in blocks if language in ("", "sh"))
    shown = re.findall(
        r"(?:^|[/|&] ?|-- )(?<!helm/)dledger ([^#|&;)\n]+)", shell.replace("\\\n", ""), re.MULTILINE
    )
    return shown + re.findall(r"`dledger ([^`…\n]+)", text)


def test_the_generated_tables_are_current() -> None:
    script = runpy.run_path(str(ROOT / "docs" / "tables.py"))
    for name in script["TABLES"]:
        assert (ROOT / "docs" / name).read_text() == script["page"](name), "run `make docs`"


def test_the_list_of_doctor_checks_is_complete() -> None:
    source = Path(diagnosis.__file__).read_text()
    assert {Kind[name] for name in re.findall(r"\bKind\.(\w+)", source)} == set(diagnosis.CHECKS)


@pytest.mark.parametrize("kind", Kind)
def test_every_kind_of_finding_has_a_page_and_a_remedy(kind: Kind) -> None:
    page, _, heading = CATALOG[kind].page.partition("#")
    assert heading in {"", *headings((ROOT / "docs" / page).read_text())}
    assert CATALOG[kind].remedy
    check_commands(CATALOG[kind].remedy)


def test_the_permission_table_matches_the_handlers() -> None:
    script = runpy.run_path(str(ROOT / "docs" / "rights.py"))
    assert script["PAGE"].read_text() == script["page"](), "run `make docs`"


def test_the_reference_is_current() -> None:
    pages = generators.pages()
    assert set(REFERENCE.glob("*.md")) == set(pages)
    for path, text in pages.items():
        assert path.read_text() == text, f"{path.name}: run `make docs`"


@pytest.mark.parametrize("module", [dledger, dledger.errors, dledger.outbox, dledger.testing])
def test_every_public_name_is_in_the_reference(module: ModuleType) -> None:
    text = "".join(page.read_text() for page in REFERENCE.glob("*.md"))
    titles = set(re.findall(r"^#+ (.*)$", text, re.MULTILINE))
    errors = [name for name in vars(module) if name.endswith("Error")]
    for name in getattr(module, "__all__", errors):
        value = getattr(module, name)
        assert name in titles or inspect.ismodule(value), name
        for method, _ in inspect.getmembers(value, inspect.isfunction):
            if inspect.isclass(value) and method[0] != "_" and method not in api.INTERNAL:
                assert {f"{name}.{method}", f"{name.removeprefix('Async')}.{method}"} & titles


def test_every_setting_is_in_the_reference() -> None:
    clients = [kind for kind in vars(client_config).values() if dataclasses.is_dataclass(kind)]
    for kind in [*clients, dledger.TlsConfig]:
        listed = described_names("client-settings.md", kind.__name__)
        assert listed == {each.name for each in dataclasses.fields(kind)}, kind
    top_level = described_names("broker-settings.md", "Top level")
    for name, kind in typing.get_type_hints(BrokerConfig).items():
        if dataclasses.is_dataclass(kind):
            listed = described_names("broker-settings.md", f"`[{name}]`")
            missing = {each.name for each in dataclasses.fields(kind)} - listed
            assert {f"{name}.{key}" for key in missing} <= INTERNAL_SETTINGS
        else:
            assert name in {*top_level, *INTERNAL_SETTINGS, "replicas"}


def described_names(page: str, heading: str) -> set[str]:
    """Return the settings that have a row with a description under a heading of the reference."""
    section = (REFERENCE / page).read_text().partition(f"\n## {heading}\n")[2].split("\n## ")[0]
    return set(re.findall(r"^\| `(\w+)` \|.*\S \|$", section, re.MULTILINE))


@pytest.mark.parametrize("page", sorted(REFERENCE.glob("*.md")), ids=lambda path: path.name)
def test_every_row_of_the_reference_has_a_description(page: Path) -> None:
    assert re.findall(r"^.*\|  \|$", page.read_text(), re.MULTILINE) == []


def test_the_reference_lists_each_metric_once() -> None:
    names = re.findall(r"^\| `(\w+)`", (REFERENCE / "metrics.md").read_text(), re.MULTILINE)
    assert names
    assert sorted(names) == sorted(set(names))


def test_no_page_restarts_only_the_running_servers() -> None:
    """A pattern matches stopped units only with `--all`."""
    for document in set(DOCUMENTS) - {ROOT / "CHANGELOG.md"}:
        assert not re.findall(r"systemctl (?:re)?start [^\s*]*\*", document.read_text()), document
