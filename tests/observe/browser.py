"""The machine's Chromium and Firefox, which can reach nothing but this machine."""

import json
import os
import shutil
import subprocess
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from playwright.sync_api import Page, expect, sync_playwright
from websockets.sync.client import connect

# Each screen, with a text that only it has.
SCREENS = {
    "overview": "Needs attention",
    "nodes": "Disk sync p99",
    "shards": "worst first",
    "keys": "Expires in",
    "topics": "Topics and consumer groups",
    "hot": "Busiest shards",
}


ONLY_LOOPBACK = "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1"

expect.set_options(timeout=30_000)


def installed(name: str) -> str:
    program = shutil.which(name)
    assert program, f"install {name}"
    return program


@contextmanager
def tab() -> Iterator[Page]:
    with sync_playwright() as playwright:
        browser = playwright.chromium.launch(executable_path=installed("chromium"), args=[ONLY_LOOPBACK])
        yield browser.new_page(ignore_https_errors=True, viewport={"width": 1400, "height": 800})


@contextmanager
def firefox(profile: Path, url: str) -> Iterator[Callable[[str], Any]]:
    """Opens `url`, and yields a function that evaluates JavaScript there. Playwright can't drive Debian's Firefox."""
    (profile / "user.js").write_text('user_pref("network.dns.disabled", true);')
    command = [installed("firefox-esr"), "--headless", "--profile", str(profile), "--remote-debugging-port=0"]
    with subprocess.Popen(command, stderr=subprocess.PIPE, text=True, env={**os.environ, "HOME": str(profile)}) as run:
        try:
            assert run.stderr
            address = next(line.split()[-1] for line in run.stderr if line.startswith("WebDriver BiDi listening"))
            with connect(f"{address}/session", proxy=None) as session:

                def call(method: str, **params: object) -> Any:
                    session.send(json.dumps({"id": 1, "method": method, "params": params}))
                    response = json.loads(session.recv())
                    assert response["type"] == "success", response
                    return response["result"]

                def evaluate(script: str) -> Any:
                    ran = call("script.evaluate", expression=script, target={"context": context}, awaitPromise=False)
                    assert ran["type"] == "success", ran
                    return ran["result"].get("value")

                call("session.new", capabilities={})
                context = call("browsingContext.create", type="tab")["context"]
                call("browsingContext.navigate", context=context, url=url, wait="complete")
                yield evaluate
        finally:
            run.terminate()


@contextmanager
def tab_with_certificate(home: Path, certificates: Path, user: str) -> Iterator[Page]:
    """A Chromium that verifies servers, trusts the cluster's CA, and has imported the certificate of `user`."""
    database = home / ".pki" / "nssdb"
    database.mkdir(parents=True)
    stem, bundle = certificates / f"user-{user}", home / "user.p12"
    for command in (
        f"certutil -d {database} -N --empty-password",
        f"certutil -d {database} -A -n kv -t C,, -i {certificates}/ca.pem",
        f"openssl pkcs12 -export -in {stem}.pem -inkey {stem}.key -out {bundle} -passout pass:test",
        f"pk12util -d {database} -i {bundle} -W test",
    ):
        subprocess.run(command.split(), check=True, capture_output=True)

    # Without this setting, a dialog asks the user to choose the certificate.
    choice: dict[str, object] = {"auto_select_certificate": {"*,*": {"setting": {"filters": [{}]}}}}
    (home / "Default").mkdir()
    (home / "Default" / "Preferences").write_text(json.dumps({"profile": {"content_settings": {"exceptions": choice}}}))
    with sync_playwright() as playwright:
        yield playwright.chromium.launch_persistent_context(
            home, executable_path=installed("chromium"), args=[ONLY_LOOPBACK], env={**os.environ, "HOME": str(home)}
        ).new_page()


def visit(page: Page, screen: str) -> None:
    """Goes to a screen by keyboard."""
    page.locator(f"nav a[href='#{screen}']").press("Enter")
    expect(page.get_by_text(SCREENS[screen])).to_be_visible()
