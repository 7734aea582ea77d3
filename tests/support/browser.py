"""Helpers that run the web console in a thread and open it in a headless browser."""

import contextlib
import os
import shutil
import threading

import pytest

from cli.web.cluster_poller import Cluster
from cli.web.server import ConsoleServer

CHROMIUM = os.environ.get("CHROMIUM") or shutil.which("chromium") or shutil.which("google-chrome")


@contextlib.contextmanager
def served(nameserver, **options):
    """Serve the console of a cluster and yield its URL."""
    cluster = Cluster(nameservers=[nameserver])
    server = ConsoleServer(cluster, host_port=("127.0.0.1", 0), hosts=["127.0.0.1"], **options)
    ready = threading.Event()
    thread = threading.Thread(target=server.run, args=(ready.set,), name="console")
    thread.start()
    try:
        assert ready.wait(30)
        yield f"http://127.0.0.1:{server.port}"
    finally:
        server.stop()
        thread.join(30)


@contextlib.contextmanager
def browser():
    """Yield Playwright's launcher of Chromium, or skip the test if none is installed."""
    if CHROMIUM is None:
        pytest.skip("no Chromium on this machine: apt-get install chromium, or set CHROMIUM")
    playwright = pytest.importorskip("playwright.sync_api", reason="playwright is not installed")
    with playwright.sync_playwright() as driver:
        yield driver.chromium


def navigate(control):
    """Click a link or a button, and wait for the whole page: `click` returns at its first byte."""
    control.click()
    control.page.wait_for_load_state()


@contextlib.contextmanager
def open_page(chromium, address, *, expected=(), **options):
    """Yield a page in a new headless browser; fail the test on browser errors or warnings.

    Pages share no browser, because Chromium can exit while it disposes of a closed context.

    Args:
        chromium: The launcher yielded by `browser`.
        address: The console's base URL.
        expected: Substrings of browser messages to ignore.
        options: Browser context options, such as `viewport`.
    """
    complaints = []

    def record(message):
        if message.type in ("error", "warning"):
            complaints.append(message.text)

    with chromium.launch(executable_path=CHROMIUM) as process:
        context = process.new_context(base_url=address, **options)
        context.set_default_timeout(60_000)
        page = context.new_page()
        page.on("console", record)
        page.on("pageerror", lambda error: complaints.append(str(error)))
        try:
            yield page
        except Exception as error:
            if not process.is_connected():
                error.add_note("Chromium exited; set DEBUG=pw:browser to see its output")
            else:
                with contextlib.suppress(Exception):  # the test's own error matters more
                    error.add_note(f"{page.url} shows:\n{page.inner_text('body', timeout=5000)}")
            raise
    assert [text for text in complaints if not any(word in text for word in expected)] == []
