"""Generator of the screenshots in docs/console.md. Run by `make screenshots`; needs Chromium."""

from __future__ import annotations

import sys
from pathlib import Path
from typing import Final

from dledger.testing import LocalCluster
from tests.support.browser import browser, open_page, served
from tests.support.stuck_messages import Stuck

FOLDER: Final = Path(__file__).with_name("console")
DESK: Final = {"viewport": {"width": 1120, "height": 700}}
PHONE: Final = {"viewport": {"width": 360, "height": 1000}, "color_scheme": "dark"}
# Screenshot name -> (URL path, text to wait for, browser window).
PICTURES: Final = {
    "start": ("/", "keeps up", DESK),
    "group": ("/group?name=packing", "given to somebody else", DESK),
    "message": ("/search?q=mail-5", "comes again", DESK),
    "phone": ("/group?name=packing", "given to somebody else", PHONE),
}


def main() -> None:
    """Write all screenshots."""
    FOLDER.mkdir(exist_ok=True)
    with (
        browser() as chromium,
        LocalCluster(3) as cluster,
        Stuck(cluster.nameserver),
        served(cluster.nameserver) as address,
    ):
        for name, (path, words, window) in PICTURES.items():
            with open_page(chromium, address, **window) as page:
                page.goto(path)
                page.get_by_role("cell").filter(has_text=words).wait_for()
                page.screenshot(path=FOLDER / f"{name}.png")
                sys.stdout.write(f"{name}.png written\n")


if __name__ == "__main__":
    main()
