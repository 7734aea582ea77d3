"""Tests for the wheel's contents, package name conflicts and import side effects.

The server packages have generic names (`store`, `broker`, ...). An application that uses only the
client must never load them, because it may have its own package of the same name.
"""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
import sysconfig
import zipfile
from pathlib import Path

import pytest
from markdown_it import MarkdownIt

from tests import release
from tests.support.ports import free_port_base

pytestmark = pytest.mark.slow

ROOT = Path(__file__).resolve().parent.parent
PROGRAMS = ["broker", "cli", "jepsen_tests", "nameserver", "store"]
PIP = [sys.executable, "-m", "pip", "--disable-pip-version-check", "--quiet"]
OFFLINE = ["--no-index", "--no-deps", "--no-build-isolation", "--ignore-installed", "--no-compile"]


def run(arguments: list[str], cwd: Path, **more: str) -> subprocess.CompletedProcess[str]:
    environment = {k: v for k, v in os.environ.items() if not k.startswith("PYTHON")}
    return subprocess.run(
        arguments, cwd=cwd, env={**environment, **more}, capture_output=True, text=True, timeout=240
    )


def succeed(arguments: list[str], cwd: Path, **more: str) -> str:
    done = run(arguments, cwd, **more)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


@pytest.fixture(scope="module")
def source(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Copy the sources to a new repository, to exclude stray files in the checkout."""
    copy = tmp_path_factory.mktemp("source")
    for package in ["dledger", *PROGRAMS]:
        shutil.copytree(
            ROOT / package, copy / package, ignore=shutil.ignore_patterns("__pycache__")
        )
    (copy / "storefront").mkdir()
    (copy / "storefront" / "__init__.py").write_text("")
    for name in ("pyproject.toml", "setup.py", "README.md", "LICENSE"):
        shutil.copy(ROOT / name, copy / name)
    somebody = ["-c", "user.name=somebody", "-c", "user.email=somebody@example.com"]
    succeed(["git", "init", "--quiet"], copy)
    succeed(["git", "add", "."], copy)
    succeed(["git", *somebody, "commit", "--quiet", "--message", "all of it"], copy)
    for place in ("broker", "dledger/programs/broker"):  # leftovers of an earlier build
        (copy / "build" / "lib" / place).mkdir(parents=True)
        (copy / "build" / "lib" / place / "gone.py").write_text("")
    return copy


def build_wheel(source: Path, out: Path, source_url: str = "") -> Path:
    command = [*PIP, "wheel", *OFFLINE[:3], "--wheel-dir", str(out), str(source)]
    succeed(command, out, DLEDGER_SOURCE_URL=source_url)
    [built] = out.glob("*.whl")
    return built


@pytest.fixture(scope="module")
def wheel(source: Path, tmp_path_factory: pytest.TempPathFactory) -> Path:
    return build_wheel(source, tmp_path_factory.mktemp("wheel"))


@pytest.fixture(scope="module")
def wheel_names(wheel: Path) -> list[str]:
    with zipfile.ZipFile(wheel) as archive:
        return archive.namelist()


def test_wheel_installs_one_package(wheel_names: list[str]) -> None:
    top = {name.split("/")[0] for name in wheel_names}
    assert {name for name in top if not name.endswith(".dist-info")} == {"dledger", "dledger.pth"}


def test_wheel_excludes_files_from_earlier_builds(wheel_names: list[str]) -> None:
    assert [name for name in wheel_names if name.endswith("gone.py")] == []


def test_wheel_has_every_module_and_the_type_markers(wheel_names: list[str]) -> None:
    places = {"dledger": "dledger", **{name: f"dledger/programs/{name}" for name in PROGRAMS}}
    expected = {
        f"{place}/{path.relative_to(ROOT / package)}"
        for package, place in places.items()
        for path in (ROOT / package).rglob("*")
        if path.suffix in (".py", ".html", ".css", ".js", ".svg")
    }
    assert expected | {f"{place}/py.typed" for place in places.values()} <= set(wheel_names)


def render(markdown: str) -> str:
    return MarkdownIt("commonmark").enable("table").render(markdown)


def test_the_description_has_no_relative_links(wheel: Path) -> None:
    metadata = release.read_metadata(wheel)
    page = render(metadata["description"])
    assert release.relative_links(page) == []
    assert "Next, the tutorial builds" in page
    assert metadata["description_content_type"] == "text/markdown"
    assert "project_urls" not in metadata


def test_the_description_links_to_the_source_if_its_address_is_known(
    source: Path, tmp_path: Path
) -> None:
    base = "https://code.invalid/owner/repository/blob/abc"
    more = "\n`a[0](b)` [web](https://web.invalid/) [`up`](#limits)\n\n```\nc[0](d)\n```\n"
    readme = (ROOT / "README.md").read_text() + more
    copy = shutil.copytree(source, tmp_path / "source")
    (copy / "README.md").write_text(readme)
    metadata = release.read_metadata(build_wheel(copy, tmp_path, f"{base}/"))
    text = metadata["description"]
    assert release.relative_links(render(text)) == []
    assert f"]({base}/docs/diagrams/cluster.svg?raw=true)" in text
    assert text.replace(f"{base}/", "").replace("?raw=true", "") == readme
    assert text.endswith(more)
    for address in metadata["project_urls"].values():
        assert (ROOT / address.removeprefix(f"{base}/")).is_file()


def test_a_source_address_without_a_host_is_refused(source: Path, tmp_path: Path) -> None:
    with pytest.raises(AssertionError, match="DLEDGER_SOURCE_URL '//blob' is invalid"):
        build_wheel(source, tmp_path, "//blob/")


def test_relative_links_and_images_are_found() -> None:
    page = render("[a](docs/a.md) ![b](b.svg) [c](https://web.invalid/) [d](#d)")
    assert release.relative_links(page) == ["docs/a.md", "b.svg"]


@pytest.mark.parametrize(
    ("tag", "heading", "readme", "problem"),
    [
        ("v1.2.3", "1.2.3 (2030-01-31)", "", None),
        ("v1.2.4", "1.2.3 (2030-01-31)", "", "tag it as v1.2.3"),
        ("1.2.3", "1.2.3 (2030-01-31)", "", "tag it as v1.2.3"),
        ("v1.2.3", "1.2.3 (not yet released)", "", "CHANGELOG.md"),
        ("v1.2.3", "1.2.2 (2030-01-31)", "", "CHANGELOG.md"),
        ("v1.2.3", "1.2.3 (2030-01-31)", "Version 1.2 is not released yet", "README.md"),
    ],
)
def test_a_tag_needs_its_version_and_released_pages(
    tag: str, heading: str, readme: str, problem: str | None
) -> None:
    found = list(release.tag_problems(tag, "1.2.3", f"# Changelog\n\n## {heading}\n", readme))
    assert [problem in each for each in found] == ([True] if problem else [])


def make_environment(home: Path, *packages: str) -> Path:
    """Create a virtual environment with these packages and return its `bin` directory."""
    succeed([sys.executable, "-m", "venv", "--without-pip", str(home)], home.parent)
    [site] = home.glob("lib/python*/site-packages")
    (site / "dependencies.pth").write_text(sysconfig.get_path("purelib"))
    python = str(home / "bin" / "python")
    succeed([*PIP, "--python", python, "install", *OFFLINE, *packages], home)
    return home / "bin"


@pytest.fixture(scope="module")
def installed(wheel: Path, tmp_path_factory: pytest.TempPathFactory) -> Path:
    return make_environment(tmp_path_factory.mktemp("installed") / "env", str(wheel))


SHOP = """
import broker, cli, nameserver
from dledger import Message, Producer
from dledger.testing import LocalCluster

with LocalCluster(replicas=1) as cluster:
    with Producer("shop", nameserver=cluster.nameserver) as producer:
        producer.send(Message("orders", b"a book"))
import store

assert {broker.OWNER, cli.OWNER, nameserver.OWNER, store.OWNER} == {"shop"}
"""


@pytest.mark.parametrize("layout", ["src", "PYTHONPATH"])
def test_an_application_may_have_packages_with_our_names(
    layout: str, source: Path, installed: Path, tmp_path: Path
) -> None:
    shop = tmp_path / "shop"
    for package in ("broker", "cli", "nameserver", "store"):
        (shop / "src" / package).mkdir(parents=True)
        (shop / "src" / package / "__init__.py").write_text("OWNER = 'shop'")
    if layout == "src":
        (shop / "pyproject.toml").write_text("[project]\nname = 'shop'\nversion = '1'\n")
        programs = make_environment(tmp_path / "env", f"git+file://{source}", str(shop))
        where = {}
    else:
        programs = installed
        where = {"PYTHONPATH": str(shop / "src")}
    succeed([str(programs / "python"), "-c", SHOP], tmp_path, **where)

    def dledger(*arguments: str) -> str:
        return succeed([str(programs / "dledger"), *arguments], tmp_path, **where)

    port = free_port_base(10)
    cluster = ["--nameserver", f"127.0.0.1:{port}"]
    dledger("up", "--detach", "--replicas=1", "--data=data", f"--port-base={port}")
    try:
        (tmp_path / "orders").write_text("a book\n")
        dledger("produce", "orders", "orders", *cluster)
        consumed = dledger(
            "consume", "orders", "--group=g", "--from=earliest", "--count=1", *cluster
        )
        assert consumed == "a book\n"
    finally:
        dledger("down", "--data=data")


def test_import_paths_of_released_versions_still_work(installed: Path, tmp_path: Path) -> None:
    python = str(installed / "python")
    program = "from cli.cluster import LocalCluster\nfrom cli.layout import ClusterSpec\n"
    succeed([python, "-c", program + "import broker.config, store, nameserver"], tmp_path)
    for package in ("broker", "nameserver", "cli"):
        assert "usage" in succeed([python, "-P", "-m", package, "--help"], tmp_path).lower()


def test_using_the_client_loads_no_server_package(tmp_path: Path) -> None:
    program = (
        "import sys, dledger\n"
        "dledger.Producer, dledger.Message, dledger.PushConsumer, dledger.Admin\n"
        "names = {name.partition('.')[0] for name in sys.modules}\n"
        "bad = names & {'store', 'broker', 'nameserver', 'cli', 'jepsen_tests',\n"
        "               'typer', 'rich', 'lmdb', 'pysyncobj'}\n"
        "sys.exit(f'loaded: {sorted(bad)}' if bad else 0)\n"
    )
    done = run([sys.executable, "-P", "-c", program], tmp_path)
    assert done.returncode == 0, done.stderr


def test_importing_the_package_is_cheap(tmp_path: Path) -> None:
    program = "import sys, dledger\nsys.exit('client' if 'dledger.client' in sys.modules else 0)\n"
    assert run([sys.executable, "-P", "-c", program], tmp_path).returncode == 0


def test_servers_start_without_the_command_line_libraries(tmp_path: Path) -> None:
    """Keep typer and rich out of server processes, to save startup time and memory."""
    program = (
        "import sys, broker.__main__, nameserver.__main__\n"
        "bad = {name.partition('.')[0] for name in sys.modules} & {'typer', 'rich', 'click'}\n"
        "sys.exit(f'loaded: {sorted(bad)}' if bad else 0)\n"
    )
    done = run([sys.executable, "-P", "-c", program], tmp_path)
    assert done.returncode == 0, done.stderr


def test_import_contracts_hold() -> None:
    done = run([str(Path(sys.executable).with_name("lint-imports")), "--no-cache"], ROOT)
    assert done.returncode == 0, done.stdout + done.stderr
