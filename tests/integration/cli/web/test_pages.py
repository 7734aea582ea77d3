"""The web console in a real browser: from the start page to the cause in three clicks."""

import re
import shlex
from concurrent.futures import ThreadPoolExecutor

import pytest

from cli.main import run
from dledger.testing import LocalCluster
from tests.support.accessibility import AXE, complaints
from tests.support.browser import browser, navigate, open_page, served
from tests.support.console_clicks import CLICKS_MAX, by_key, by_links
from tests.support.console_crawler import filled, resource_names, walk
from tests.support.stuck_messages import CAUSES, Stuck

PAGES = (
    "/",
    "/groups",
    "/group?name=packing",
    "/group?name=refunds",
    "/topics",
    "/topic?name=orders",
    "/search?q=order",
    "/search?q=mail-5",
    "/waiting",
    "/clients",
    "/do/reset?group=billing&topic=invoices",
)


@pytest.fixture(scope="module")
def chromium():
    with browser() as found:
        yield found


@pytest.fixture
def cluster(chromium):
    with LocalCluster(3) as running:
        yield running


@pytest.fixture
def console(cluster):
    with served(cluster.nameserver) as address:
        yield address


@pytest.fixture
def page(chromium, console, cluster):
    """A browser page on a cluster with every kind of stuck message."""
    with Stuck(cluster.nameserver), open_page(chromium, console) as opened:
        yield opened


def test_an_empty_cluster(chromium, console):
    with open_page(chromium, console, expected=["status of 404"]) as page:
        page.goto("/")
        page.get_by_text("No consumer groups yet").wait_for()
        # Not all disks of this world have room.
        fine = re.compile("The cluster is healthy|The cluster has 1 warning")
        page.get_by_role("heading", level=1, name=fine).wait_for()
        leader = page.get_by_role("row", name=re.compile("leader"))
        leader.wait_for()
        assert leader.count() == 1
        page.goto("/topics")
        page.get_by_text("There is no topic yet").wait_for()  # the brokers' own are not shown
        for path in ("/group?name=none", "/topic?name=none", "/none"):
            assert page.goto(path).status == 404, path
        nothing = resource_names("none", "none", "0" * 32)
        assert walk(page, nothing, allowed=[404])[0] == []


def test_strangers_see_nothing_of_a_cluster_without_users(chromium, cluster):
    with (
        served(cluster.nameserver, needs_users=True) as address,
        open_page(chromium, address) as page,
    ):
        page.goto("/groups")
        page.get_by_label("User").fill("anybody")
        page.get_by_label("Secret").fill("any secret at all")
        page.get_by_role("button", name="Log in").click()
        page.get_by_role("alert").filter(has_text="this cluster has no users yet").wait_for()


def test_every_cause_is_at_most_three_clicks_away(page):
    for key in CAUSES:
        assert by_links(page, key).clicks <= CLICKS_MAX
    assert by_key(page, "signup-1").clicks <= CLICKS_MAX


def test_stuck_messages_are_found_by_search_lists_and_keyboard(page):
    check_search(page)
    check_tasks(page)
    check_lists(page)
    check_keyboard(page)


def test_the_pages_are_accessible(page):
    assert complaints(page, PAGES) == []


def test_axe_is_installed():
    if not AXE.exists():
        pytest.skip("tests/setup.sh gets axe-core: without it little is known of accessibility")


def check_search(page):
    """Delayed messages, open transactions and dead letters are found by their keys."""
    page.goto("/search?q=reminder-1")
    page.get_by_role("listitem").filter(has_text="reminder-1 is due at").wait_for()
    page.goto("/search?q=order-open")
    page.get_by_role("listitem").filter(has_text="neither committed nor rolled back").wait_for()
    page.goto("/search?q=payment-2")
    page.get_by_role("cell").filter(has_text="the card has expired").wait_for()
    page.goto("/search?q=coupon-9")
    page.get_by_role("cell").filter(has_text="acknowledged by a consumer").wait_for()


def check_tasks(page):
    """A Celery queue without a worker is on the start page, and shows its tasks' calls."""
    page.goto("/")
    page.get_by_role("region", name="Topics without a consumer").get_by_role(
        "link", name="pdf"
    ).click()
    page.get_by_role("cell", name="shop.render_invoice [4711] {'language': 'de'}").wait_for()


def check_lists(page):
    page.goto("/topics?sort=-messages&filter=ORD")
    assert page.get_by_role("rowheader").all_inner_texts() == ["orders"]
    page.goto("/clients?filter=checkout")
    assert "Producer" in page.get_by_role("row", name="checkout").inner_text()
    page.goto("/topic?name=orders")
    page.get_by_label("SQL filter").fill("amount > 100 AND TAGS = 'eu'")
    navigate(page.get_by_role("button", name="Apply"))
    page.get_by_text("Examined 2 messages; none remain").wait_for()
    shown = page.get_by_role("region", name="Messages").get_by_role("rowheader")
    assert shown.all_inner_texts() == ["order-eu"]


def check_keyboard(page):
    """The first stop leads past the menu, and a message is found without a mouse."""
    page.goto("/")
    page.keyboard.press("Tab")
    page.keyboard.press("Enter")
    page.locator("main:focus").wait_for()
    page.keyboard.press("/")
    page.keyboard.type("mail-5")
    page.keyboard.press("Enter")
    page.get_by_role("heading", level=1, name="mail-5").wait_for()


def test_each_action_shows_its_effect_before_it_runs(page, monkeypatch, cluster):
    def do(link, button, said):
        page.get_by_role("link", name=link).first.click()
        page.get_by_role("heading", name="What it will do").wait_for()
        navigate(page.get_by_role("button", name=button, exact=True))
        page.get_by_role("status").filter(has_text=said).wait_for()

    page.goto("/group?name=mailer")
    do("Retry now …", "Retry now", "gets the message again now")
    assert page.get_by_role("link", name="Retry now …").count() == 0
    page.goto("/search?q=invoice-7")
    do("Dead-letter …", "Move it", "is among the dead letters")
    page.get_by_text("given up by hand").wait_for()

    page.goto("/waiting")
    navigate(page.get_by_role("link", name="reminder-1"))
    assert "Ada Lovelace" in page.inner_text("main")
    do("Cancel …", "Cancel the message", "was cancelled")
    assert "reminder-1" not in page.inner_text("main")

    page.goto("/do/create-topic")
    page.get_by_label("Name").fill("made-here")
    page.get_by_label("Queues").fill("2")
    page.get_by_role("button", name="Show what it will do").click()
    page.get_by_role("button", name="Create", exact=True).click()
    page.get_by_role("heading", level=1, name="made-here").wait_for()
    navigate(page.get_by_role("link", name="Delete …"))
    # The command that is shown does the same.
    words = shlex.split(page.locator("pre").inner_text())
    monkeypatch.setenv("DLEDGER_NAMESERVER", cluster.nameserver)
    with ThreadPoolExecutor(1) as elsewhere:  # the browser's loop runs in this thread
        assert (words[0], elsewhere.submit(run, words[1:]).result()) == ("dledger", 0)
    page.goto("/topics")
    page.get_by_role("link", name="made-here").wait_for(state="detached")


def test_every_page_with_data(chromium, console, cluster):
    names = filled(cluster, "letters", "readers", "Dear Ada")
    with open_page(chromium, console) as page:
        assert walk(page, names)[0] == []


def test_every_page_while_a_leader_is_killed(chromium, console, cluster):
    names = filled(cluster, "letters", "readers", "Dear Ada")
    with (
        open_page(chromium, console) as page,
        open_page(chromium, console, expected=["status of 502"]) as walking,
    ):
        page.goto("/")
        killed = cluster.kill_leader()
        # Whoever looks before there is a new leader is told so, and sees all soon after.
        assert walk(walking, names, patient=True)[0] == []
        # The open page tells by itself who is gone, and who leads instead.
        silent = page.get_by_role("row", name=killed).filter(has_text="silent")
        silent.wait_for()
        page.get_by_role("row").filter(has_text="leader").wait_for()
        page.goto("/groups")
        page.get_by_role("heading", level=1, name="Consumer groups").wait_for()


def test_no_page_pretends_that_a_cluster_that_is_down_is_well(chromium):
    with (
        LocalCluster(1) as cluster,
        served(cluster.nameserver) as address,
        open_page(chromium, address, expected=["status of 502", "status of 404"]) as start,
        open_page(chromium, address, expected=["status of 502", "status of 404"]) as group,
    ):
        filled(cluster, "letters", "readers", "Dear Ada")
        start.goto("/")
        group.goto("/group?name=readers")
        cluster.kill_leader()
        start.locator(".verdict.stuck").filter(has_text="The cluster does not answer").wait_for()
        assert start.get_by_role("link", name="readers").count() == 0
        group.get_by_role("status").filter(has_text="This page shows the state at").wait_for()
        for page in (start, group):
            page.get_by_role("button", name="Offline").wait_for()
        assert start.goto("/search?q=key").status == 502
