"""Clicks and seconds needed to find out in the web console why a message is stuck.

    PYTHONPATH=. .venv/bin/python benchmarks/console_clicks.py

Creates stuck messages with different causes. Finds each in Chromium from the start page, once
through the links of its consumer group or topic and once by its key. Times cover page loads only,
not reading. Takes a minute, and fails if a cause needs more than three clicks.
"""

import sys

from dledger.testing import LocalCluster
from tests.support.browser import browser, open_page, served
from tests.support.console_clicks import CLICKS_MAX, by_key, by_links
from tests.support.stuck_messages import CAUSES, Stuck


def main():
    print("| Cause, as the console says it | By links | | By its key | |")
    print("|---|---|---|---|---|")
    worst = 0
    with (
        browser() as chromium,
        LocalCluster(3) as cluster,
        Stuck(cluster.nameserver),
        served(cluster.nameserver) as address,
        open_page(chromium, address) as page,
    ):
        for key in CAUSES:
            walks = by_links(page, key), by_key(page, key)
            worst = max(worst, *(walk.clicks for walk in walks))
            cells = [cell for w in walks for cell in (_clicks(w.clicks), f"{w.seconds:.1f} s")]
            print(f"| {walks[-1].said} | {' | '.join(cells)} |", flush=True)
    return int(worst > CLICKS_MAX)


def _clicks(number):
    return f"{number} click{'s' if number > 1 else ''}"


if __name__ == "__main__":
    sys.exit(main())
