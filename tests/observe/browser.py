"""The machine's Chromium, which can reach nothing but this machine."""

import shutil
from collections.abc import Iterator
from contextlib import contextmanager

from playwright.sync_api import Page, expect, sync_playwright

# Each screen, with a text that only it has.
SCREENS = {
    "overview": "Needs attention",
    "nodes": "Disk sync p99",
    "shards": "worst first",
    "keys": "Expires in",
    "topics": "Topics and consumer groups",
    "hot": "Busiest shards",
}


@contextmanager
def tab() -> Iterator[Page]:
    program = shutil.which("chromium")
    assert program, "install chromium"
    expect.set_options(timeout=30_000)
    with sync_playwright() as playwright:
        rules = "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1"
        browser = playwright.chromium.launch(executable_path=program, args=[rules])
        yield browser.new_page(ignore_https_errors=True, viewport={"width": 1400, "height": 800})


def visit(page: Page, screen: str) -> None:
    """Goes to a screen by keyboard."""
    page.locator(f"nav a[href='#{screen}']").press("Enter")
    expect(page.get_by_text(SCREENS[screen])).to_be_visible()
