"""Generator of the screenshots in docs/console.md. Run by `make screenshots`; needs Chromium.

With a directory as its argument, it writes every page there: on a desktop, in dark mode and on a
phone. It sends messages for two minutes first, so that the charts have something to show.
"""

from __future__ import annotations

import json
import math
import sys
import threading
import time
from pathlib import Path
from typing import Any, Final

from dledger import Message, Producer
from dledger.testing import LocalCluster
from tests.support.browser import browser, open_page, served
from tests.support.stuck_messages import Stuck

FOLDER: Final = Path(__file__).with_name("console")
TRAFFIC_S: Final = 105
WINDOWS: Final[dict[str, dict[str, Any]]] = {
    "desktop": {"viewport": {"width": 1360, "height": 900}},
    "dark": {"viewport": {"width": 1360, "height": 900}, "color_scheme": "dark"},
    "phone": {"viewport": {"width": 380, "height": 820}, "color_scheme": "dark"},
}
PAGES: Final = {
    "start": "/",
    "topics": "/topics",
    "topic": "/topic?name=clicks",
    "groups": "/groups",
    "group": "/group?name=packing",
    "dead-letters": "/group?name=refunds",
    "message": "/search?q=mail-5",
    "tasks": "/topic?name=pdf",
    "waiting": "/waiting",
    "disk": "/disk",
    "clients": "/clients",
    "search": "/search?q=order",
    "action": "/do/delete-group?group=billing",
    "teams": "/teams",
    "users": "/users",
}
# File name in the documentation -> (page, window).
PICTURES: Final = {
    "start": ("start", "desktop"),
    "group": ("group", "desktop"),
    "message": ("message", "dark"),
    "topic": ("topic", "desktop"),
    "phone": ("group", "phone"),
}


def send_traffic(nameserver: str, stopped: threading.Event) -> None:
    """Send a varying stream of messages until `stopped` is set."""
    with Producer("website", nameserver=nameserver) as producer:
        step = 0
        while not stopped.wait(0.5):
            step += 1
            for number in range(round(12 + 10 * math.sin(step / 20))):
                visitor, tag = f"visitor-{step * 31 % 997 + number}", ("view", "cart")[number % 2]
                body = json.dumps({"visitor": visitor, "event": tag, "path": f"/lamps/{number}"})
                producer.send(Message("clicks", body.encode(), keys=[visitor], tags=tag))


def main() -> None:
    """Write the screenshots."""
    folder, pictures = FOLDER, PICTURES
    if len(sys.argv) > 1:
        folder = Path(sys.argv[1])
        pictures = {f"{page}-{window}": (page, window) for page in PAGES for window in WINDOWS}
    folder.mkdir(exist_ok=True)
    stopped = threading.Event()
    with browser() as chromium, LocalCluster(3) as cluster, Stuck(cluster.nameserver) as stuck:
        cluster.create_topic("clicks")
        analytics = stuck.join("analytics", "clicks")
        threads = [
            threading.Thread(target=send_traffic, args=(cluster.nameserver, stopped)),
            threading.Thread(target=analytics.run, args=(lambda _message: time.sleep(0.03),)),
        ]
        for thread in threads:
            thread.start()
        try:
            with served(cluster.nameserver) as address:
                with open_page(chromium, address) as page:
                    page.goto("/clients")
                    page.wait_for_timeout(TRAFFIC_S * 1000)
                for name, (path, window) in pictures.items():
                    with open_page(chromium, address, **WINDOWS[window]) as page:
                        page.goto(PAGES[path])
                        page.screenshot(path=folder / f"{name}.png", full_page=folder != FOLDER)
        finally:
            stopped.set()
            analytics.stop()
            for thread in threads:
                thread.join()


if __name__ == "__main__":
    main()
