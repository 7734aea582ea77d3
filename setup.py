"""Build steps that make `dledger` the wheel's only top-level package.

The repository keeps its packages side by side. Their names could clash with an application's
packages, so the wheel has them under `dledger/programs`: see `docs/decisions.md`. All other build
settings are in pyproject.toml.
"""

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


setup(cmdclass={"build_py": BuildPackages, "egg_info": Metadata})
