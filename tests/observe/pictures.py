"""Takes the manual's picture of the page, or pictures of all screens, or measures what an open page costs."""

import itertools
import time
import urllib.request
from argparse import ArgumentParser
from pathlib import Path

from browser import SCREENS, tab, visit
from launcher import ROOT, Cluster
from playwright.sync_api import Page, expect


def all_screens(page: Page, stem: Path) -> None:
    for screen in SCREENS:
        visit(page, screen)
        for width, is_dark in itertools.product((1400, 400), (False, True)):
            page.set_viewport_size({"width": width, "height": 800})
            page.emulate_media(color_scheme="dark" if is_dark else "light")
            path = f"{stem}-{screen}-{width}-{'dark' if is_dark else 'light'}.png"
            page.screenshot(path=path, full_page=True, animations="disabled")


def cost(cluster: Cluster) -> None:
    """The CPU of the idle nodes 1 and 2, in turn without and with a reader of node 1's overview."""

    def used() -> list[float]:
        return [cluster.node(number).cpu_secs() for number in (1, 2)]

    for is_open in (False, True) * 2:
        with urllib.request.urlopen(cluster.url(1) + ("/ui/events" if is_open else "/health")) as stream:
            time.sleep(4)
            before, began = used(), time.monotonic()
            while time.monotonic() < began + 15:
                if not stream.readline():
                    time.sleep(1)
            percent = [
                (now - then) / (time.monotonic() - began) * 100 for then, now in zip(before, used(), strict=True)
            ]
        print(f"{'open' if is_open else 'closed':6} node 1: {percent[0]:.2f} % of a core, node 2: {percent[1]:.2f} %")


def take_pictures(page: Page, cluster: Cluster, directory: Path | None) -> None:
    """Puts all screens into the directory. Without one, it takes the manual's picture."""
    cluster.kv("put", "config/theme", '{"color": "blue"}', "--ttl", "3h")
    for rate, prefix in ((2400, "orders/"), (600, "session:")):
        cluster.keep_busy(max(1, rate // len(cluster.nodes) ** 2), prefix)
    page.goto(cluster.url(1))
    time.sleep(10)

    if directory:
        all_screens(page, directory / "healthy")
        cluster.kill(2, 3)
        expect(page.locator("h1")).to_contain_text("not served")
        time.sleep(8)
        all_screens(page, directory / "broken")
    else:
        cluster.kv("backup", str(cluster.directory / "backups"))
        time.sleep(30)
        cluster.kill(2)
        time.sleep(9)
        page.screenshot(path=ROOT / "docs/observing/overview.png", full_page=True)


def main() -> None:
    parser = ArgumentParser("just pictures", description=__doc__)
    parser.add_argument("--all", type=Path, metavar="DIR", help="wide and narrow, light and dark, healthy and broken")
    parser.add_argument("--cost", action="store_true")
    parser.add_argument("--nodes", type=int, default=3)
    parser.add_argument("--members", type=int, default=1, help="of each node")
    parser.add_argument("--flags", default="", help="further flags of the nodes, such as '--shards 4096'")
    options = parser.parse_args()
    zones = [f"eu-west-1{'abc'[node % 3]}" for node in range(options.nodes)]
    with Cluster(zones, f"--ui --http-data --ui-write {options.flags}", members=options.members) as cluster:
        if options.cost:
            cost(cluster)
            if not options.all:
                return
        with tab() as page:
            take_pictures(page, cluster, options.all)


if __name__ == "__main__":
    main()
