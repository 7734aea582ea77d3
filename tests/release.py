"""Check that a wheel's description works on a package index, and that the wheel fits its tag.

`make check-release` runs this with the index's own renderer.
"""

import argparse
import re
import sys
import zipfile
from collections.abc import Iterator
from pathlib import Path

from packaging.metadata import RawMetadata, parse_email

CHANGELOG = Path(__file__).resolve().parent.parent / "CHANGELOG.md"


def read_metadata(wheel: Path) -> RawMetadata:
    with zipfile.ZipFile(wheel) as archive:
        [name] = [each for each in archive.namelist() if each.endswith(".dist-info/METADATA")]
        return parse_email(archive.read(name))[0]


def relative_links(page: str) -> list[str]:
    """Return the targets of the links and images in HTML that work only in the repository."""
    return re.findall(r'<(?:a|img)\b[^>]* (?:href|src)="(?![a-z]+:|#)([^"]*)"', page)


def tag_problems(tag: str, version: str, changelog: str, description: str) -> Iterator[str]:
    if tag != f"v{version}":
        yield f"tag {tag!r} differs from the wheel's version: tag it as v{version}"
    if not re.search(rf"^## {re.escape(version)} \(\d{{4}}-\d\d-\d\d\)$", changelog, re.MULTILINE):
        yield f"CHANGELOG.md does not date the release: write '## {version} (YYYY-MM-DD)'"
    if "not released yet" in description:
        yield "README.md says 'not released yet': update its installation commands"


def main() -> None:
    from readme_renderer.markdown import render  # only the release tools have it

    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("wheel", type=Path)
    parser.add_argument("--tag", help="the tag that is released; without it, no tag is checked")
    arguments = parser.parse_args()
    metadata = read_metadata(arguments.wheel)
    description = metadata["description"]
    page = render(description)
    if not page:
        sys.exit("the description cannot be rendered")
    problems = [f"the description has a relative link: {link}" for link in relative_links(page)]
    if arguments.tag:
        changelog = CHANGELOG.read_text(encoding="utf-8")
        problems += tag_problems(arguments.tag, metadata["version"], changelog, description)
    if problems:
        sys.exit("\n".join(problems))
    print(f"the description renders; tag: {arguments.tag or 'not checked'}")


if __name__ == "__main__":
    main()
