"""Build steps that make `dledger` the only top-level package, and adapt the README to an index.

The repository keeps its packages side by side. Their names could clash with an application's
packages, so the wheel has them under `dledger/programs`: see `docs/decisions.md`.

Relative links do not work on a package index. `DLEDGER_SOURCE_URL` is the address under which a
code host shows the files of this commit, and the hosted workflow sets it. Without it, the wheel's
description has no links into the repository. All other build settings are in pyproject.toml.
"""

import os
import re
import shutil
from pathlib import Path

from setuptools import setup
from setuptools.command.build_py import build_py
from setuptools.command.egg_info import egg_info

PROGRAMS = ("broker", "cli", "jepsen_tests", "nameserver", "store")

# Released versions installed these packages at the top level. Python runs this `.pth` line at
# startup. It adds a last-resort finder that resolves the old names through `dledger.programs`. The
# line must not import dledger until the finder is used.
RELEASED_NAMES = f"""\
import sys; sys.meta_path.append(type("DledgerPrograms", (), {{"find_spec": staticmethod(\
lambda name, path=None, target=None: __import__("dledger.programs", fromlist=["find"]).find(name) \
if name in {PROGRAMS} else None)}}))
"""


SOURCE_URL = os.environ.get("DLEDGER_SOURCE_URL", "").rstrip("/")
PAGES = {"Documentation": "docs/index.md", "Changelog": "CHANGELOG.md", "Security": "SECURITY.md"}

# Code is matched first, so that nothing in it is taken for a link.
CODE_OR_RELATIVE_LINK = re.compile(
    r"(?s:```.*?```)|`[^`\n]*`|(?P<image>!?)\[(?P<text>[^\]]*)\]\((?![a-z]+:|#)(?P<path>[^)]+)\)"
)


def rewrite_link(match: re.Match[str]) -> str:
    """Make a link or an image absolute. Without an address, keep only the text of a link."""
    image, text, path = match.group("image", "text", "path")
    if path is None:
        return match[0]
    if not SOURCE_URL:
        return "" if image else text
    return f"{image}[{text}]({SOURCE_URL}/{path}{'?raw=true' if image else ''})"


def description() -> str:
    """Return the README without relative links."""
    if SOURCE_URL and not re.fullmatch(r"https?://[^\s()?#]+", SOURCE_URL):
        raise SystemExit(
            f"DLEDGER_SOURCE_URL {SOURCE_URL!r} is invalid: pass an address such as "
            "https://HOST/OWNER/REPOSITORY/blob/COMMIT"
        )
    return CODE_OR_RELATIVE_LINK.sub(rewrite_link, Path("README.md").read_text(encoding="utf-8"))


class BuildPackages(build_py):
    """Build command that moves the server and CLI packages under `dledger/programs`."""

    def run(self) -> None:
        """Build and move the packages. An editable installation keeps the checkout's layout."""
        if self.editable_mode:
            super().run()
            return
        top = Path(self.build_lib)
        for name in ("dledger", *PROGRAMS):  # remove stale modules of earlier builds
            shutil.rmtree(top / name, ignore_errors=True)
        super().run()
        for name in PROGRAMS:
            (top / name).rename(top / "dledger" / "programs" / name)
        (top / "dledger.pth").write_text(RELEASED_NAMES, encoding="utf-8")


class Metadata(egg_info):
    """Metadata command that lists only `dledger` as a top-level package."""

    def run(self) -> None:
        """Write the metadata, then overwrite the `top_level.txt` inferred by setuptools."""
        super().run()
        Path(self.egg_info, "top_level.txt").write_text("dledger\n", encoding="utf-8")


setup(
    cmdclass={"build_py": BuildPackages, "egg_info": Metadata},
    long_description=description(),
    long_description_content_type="text/markdown",
    project_urls={name: f"{SOURCE_URL}/{page}" for name, page in PAGES.items() if SOURCE_URL},
)
