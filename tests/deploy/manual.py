"""The sections and code blocks of the manual's pages, which the tests follow."""

import re
import textwrap

from tests.deploy.shell import ROOT


def section(page: str, title: str) -> str:
    """Return a section of a page in docs/, without its subsections."""
    return (ROOT / "docs" / page).read_text().split(f"# {title}\n")[1].split("\n##")[0]


def blocks(page: str, title: str, language: str = r"\w+") -> list[str]:
    """Return the code blocks of a section."""
    found = re.findall(rf"```{language}\n(.*?)```", section(page, title), re.DOTALL)
    return [textwrap.dedent(text).strip() for text in found]
