"""The page in Chromium."""

import signal
from collections.abc import Iterator

import pytest
from browser import SCREENS, tab, visit
from launcher import Cluster, Failure
from playwright.sync_api import Page, expect

MARKUP = "<script>alert(1)</script>\"'><img src=x>"


@pytest.fixture
def page() -> Iterator[Page]:
    failures: list[str] = []
    with tab() as opened:
        opened.on("pageerror", lambda error: failures.append(error.message))
        yield opened
    assert not failures


def test_each_screen_shows_markup_as_text_fits_a_phone_and_logs_nothing(page: Page) -> None:
    logged: list[str] = []
    page.on("console", lambda message: logged.append(message.text))
    page.set_viewport_size({"width": 400, "height": 800})
    with Cluster([MARKUP, "b", "c"], "--ui --http-data") as cluster:
        cluster.kv("put", MARKUP, MARKUP)
        cluster.kv("topic", "create", "jobs", "--group", "workers")
        texts = {"nodes": MARKUP, "keys": MARKUP, "topics": "workers", "hot": "<u><img src=x>/"}
        cluster.keep_busy(50, "<u><img src=x>/")
        page.goto(cluster.url(1))
        for screen in SCREENS:
            visit(page, screen)
            text = texts.get(screen, "of 12 shards served")
            expect(page.get_by_text(text).first).to_be_visible()
            assert page.locator("main :is(script, img, u)").count() == 0
            assert page.evaluate("document.documentElement.scrollWidth") <= 400
        assert not logged and page.get_by_text("Save").count() == 0


def test_it_follows_lost_nodes_with_the_findings_of_the_doctor(page: Page) -> None:
    with Cluster("abc", "--ui") as cluster:
        page.goto(cluster.url(1))
        expect(page.locator("h1")).to_have_text("Healthy")
        expect(page.locator("path.n2")).not_to_have_count(0)
        link = page.locator("#leaders a").first
        link.focus()
        cluster.kill(2)
        expect(page.locator("#findings")).to_contain_text("No answer from node 2", timeout=2000)
        expect(page.locator("path.n1, path.n3")).to_have_count(12)
        expect(link).to_be_focused()
        cluster.node(3).process.send_signal(signal.SIGSTOP)
        expect(page.locator("h1")).to_have_text("12 of 12 shards not served")
        ids = [finding["id"] for finding in cluster.kv("doctor")["findings"]]
        expect(page.locator("#findings small")).to_have_text(ids)

        cluster.node(1).process.send_signal(signal.SIGSTOP)
        expect(page.get_by_role("alert")).to_contain_text("out of date")
        cluster.kill(1, 3)
        for node in cluster.nodes:
            node.start()
        expect(page.locator("h1")).to_have_text("Healthy")
        expect(page.get_by_role("alert")).to_be_hidden()


def test_a_host_has_one_row_and_fails_as_one(page: Page) -> None:
    with Cluster("abc", "--ui --shards-per-node 0", members=2) as cluster:
        page.goto(cluster.url(1))
        expect(page.locator("h1")).to_have_text("Healthy")
        expect(page.locator("path.n1, path.n2, path.n3")).to_have_count(12)
        cluster.kill(2)
        expect(page.locator("#findings")).to_contain_text("No answer from node 2")
        expect(page.locator("path.n1, path.n3")).to_have_count(12)
        visit(page, "nodes")
        rows = page.locator("table").first.locator("tr:has(td)")
        expect(rows).to_have_count(3)
        expect(rows.get_by_text("2 members")).to_have_count(3)


def test_an_edit_keeps_the_deadline_and_overwrites_no_other_write(page: Page) -> None:
    def save(value: str) -> None:
        page.get_by_label("Value").fill(value)
        page.get_by_text("Save").click()

    key = "a/../b c+&%"
    with Cluster("a", "--ui --http-data --ui-write") as cluster:
        cluster.kv("put", key, "first")
        cluster.kv("put", b"\xff", b"\xfe")
        page.goto(cluster.url(1) + "/#keys")
        page.get_by_text(key).click()
        cluster.kv("put", key, "theirs", "--ttl", "5h")
        save("mine")
        expect(page.locator("output")).to_contain_text("has changed")
        page.keyboard.press("Escape")
        expect(page.locator("#entries")).to_contain_text("theirs")
        page.get_by_text(key).click()
        save("mine\nü")
        cluster.until(lambda: cluster.kv("get", key)["value"] == "mine\nü")

        page.get_by_text("base64:/w==").click()
        expect(page.get_by_text("Save")).to_be_disabled()
        page.once("dialog", lambda question: question.accept())
        page.get_by_text("Delete").click()
        page.get_by_text("New key").click()
        page.get_by_label("Key").fill("new")
        save("")
        expect(page.locator("#entries button")).to_have_text([key, "new"])
        expect(page.locator("#entries td:last-child")).to_have_text(["4.9 h", "never"])


def test_it_asks_for_a_token_and_shows_only_what_its_user_may_see(page: Page) -> None:
    def sign_in(token: str) -> None:
        page.get_by_label("Token").fill(token)
        page.keyboard.press("Enter")

    with Cluster("abc", "--ui --http-data", secure=True) as cluster:
        cluster.kv("auth", "enable")
        # A user can have markup only in its prefixes.
        with pytest.raises(Failure, match="name"):
            cluster.kv("user", "add", MARKUP, "--monitor")
        cluster.kv("put", MARKUP, "own")
        cluster.kv("put", "other", "secret")
        page.goto(cluster.url(1))
        sign_in("kv_wrong")
        expect(page.get_by_role("alert")).to_contain_text("token")
        sign_in(cluster.kv("user", "add", "ann", "--monitor")["token"] + "\u200b ")
        expect(page.locator("h1")).to_have_text("Healthy")
        assert page.evaluate("localStorage.length + sessionStorage.length + document.cookie.length") == 0
        cluster.kv("user", "revoke", "ann")
        expect(page.locator("#live")).to_be_empty()

        sign_in(cluster.kv("user", "add", "bob", "--read", MARKUP)["token"])
        expect(page.get_by_role("alert")).to_contain_text("bob")
        visit(page, "keys")
        expect(page.locator("#listed")).to_contain_text("bob may not")
        page.get_by_label("Prefix").fill(MARKUP)
        page.keyboard.press("Enter")
        expect(page.locator("#entries button")).to_have_text([MARKUP])
        expect(page.locator("#live")).to_be_empty()
