"""Tests that follow the tutorial and the how-to guides as a reader would."""

import subprocess
import sys
from pathlib import Path

import pytest

from dledger.testing import LocalCluster
from tests.support.pages import README_OUTPUT, follow, steps
from tests.support.ports import free_port_base

DOCS = Path(__file__).parents[3] / "docs"
# This guide needs an Apache RocketMQ cluster to move from.
NOT_RUN = {"move-from-rocketmq.md"}
GUIDES = [
    page
    for page in sorted((DOCS / "how-to").glob("*.md"))
    if page.name not in NOT_RUN and steps(page.read_text())
]


@pytest.fixture(scope="module")
def cluster():
    with LocalCluster() as running:
        yield running


def test_the_tutorial(tmp_path):
    port = free_port_base(12)
    text = (DOCS / "tutorial.md").read_text()
    text = text.replace("dledger up --detach", f"dledger up --detach --port-base {port}")
    try:
        follow(text, tmp_path, f"127.0.0.1:{port}")
    finally:
        if (tmp_path / "dledger-data").exists():
            subprocess.run([sys.executable, "-m", "dledger", "down"], cwd=tmp_path, check=True)


def test_the_python_example_of_the_readme(tmp_path):
    text = (DOCS.parent / "README.md").read_text()
    with LocalCluster() as cluster:
        follow(text[text.index("```python") :] + README_OUTPUT, tmp_path, cluster.nameserver)


@pytest.mark.parametrize("page", GUIDES, ids=lambda page: page.stem)
def test_a_how_to_guide(page, cluster, tmp_path):
    follow(page.read_text(), tmp_path, cluster.nameserver)


@pytest.mark.parametrize(
    "page",
    [
        "```sh\nfalse\ntrue\n```",
        "```python\nraise SystemExit(1)\n```",
        "```sh\necho 204\n```\n\n```text\n203\n```",
        "<!-- test: background -->\n```sh\necho a\n```\n<!-- test: any order -->\n```text\nb\n```",
    ],
    ids=["command", "program", "output", "background"],
)
def test_a_wrong_page_fails(page, tmp_path):
    with pytest.raises(AssertionError, match="The page shows"):
        follow(page, tmp_path, "127.0.0.1:1")
