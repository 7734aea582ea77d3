"""Measurement of the clicks from the console's start page to the reason a message is stuck."""

import time
from typing import NamedTuple

from tests.support.stuck_messages import CAUSES

CLICKS_MAX = 3
# Returns the text of a cell without its links and state label.
WORDS = """cell => {
    const copy = cell.cloneNode(true);
    copy.querySelectorAll("a, .state").forEach(part => part.remove());
    return copy.textContent;
}"""


class Walk(NamedTuple):
    """Clicks and time from the start page until the reason was shown.

    `seconds` covers page loads only, not a user's reading or pointing time.
    """

    clicks: int
    seconds: float
    said: str


def by_links(page, key):
    """Find the reason by following links."""
    return _walk(page, key, [page.get_by_role("link", name=n, exact=True) for n in CAUSES[key][0]])


def by_key(page, key):
    """Find the reason by searching for the message key."""
    field = page.get_by_role("searchbox", name="Search")
    return _walk(page, key, [field, page.get_by_role("button", name="Find")], typed=key)


def _walk(page, key, places, typed=""):
    page.goto("/")
    page.get_by_role("heading", level=1).wait_for()
    begun = time.monotonic()
    for place in places:
        place.first.click()
        if typed and place is places[0]:
            page.keyboard.type(typed)
    # If a consumer is just about to fetch the message, the reason appears after a short delay.
    cause = page.get_by_role("cell").filter(has_text=CAUSES[key][1]).first
    cause.wait_for()
    seconds = time.monotonic() - begun
    return Walk(len(places), seconds, " ".join(cause.evaluate(WORDS).split()))
