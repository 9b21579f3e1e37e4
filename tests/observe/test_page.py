"""The page in Chromium, and one tour of it in Firefox."""

import json
import re
import signal
from collections.abc import Iterator
from pathlib import Path

import pytest
from browser import SCREENS, firefox, tab, tab_with_certificate, visit
from launcher import Cluster, Failure, fetch
from playwright.sync_api import Page, Route, expect

MARKUP = "<script>alert(1)</script>\"'><img src=x>"


@pytest.fixture
def page() -> Iterator[Page]:
    failures: list[str] = []
    with tab() as opened:
        opened.on("pageerror", lambda error: failures.append(error.message))
        yield opened
    assert not failures


def sign_in(page: Page, token: str) -> None:
    page.get_by_label("Token").fill(token)
    page.keyboard.press("Enter")


def page_contents(page: Page) -> str:
    """The page's markup and the values of its fields, including hidden ones."""
    values = page.evaluate("[...document.querySelectorAll('input, textarea')].map((field) => field.value)")
    return page.content() + str(values)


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
        expect(page.locator(".ring")).to_contain_text("12 healthy")
        link = page.locator("#leaders a").first
        link.focus()
        cluster.kill(2)
        expect(page.locator("#findings")).to_contain_text("No response from node 2", timeout=2000)
        expect(page.locator("path.n1, path.n3")).to_have_count(12)
        expect(link).to_be_focused()
        expect(page.locator("#leaders").get_by_title("can reach it")).to_have_text("down")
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
        expect(page.locator("#findings")).to_contain_text("No response from node 2")
        expect(page.locator("path.n1, path.n3")).to_have_count(12)
        visit(page, "nodes")
        rows = page.locator("table").first.locator("tr:has(td)")
        expect(rows).to_have_count(3)
        expect(rows.get_by_text("2 members")).to_have_count(3)


def test_an_edit_keeps_the_deadline_and_overwrites_no_other_write(page: Page) -> None:
    def save(value: str) -> None:
        page.get_by_label("Value").fill(value)
        page.get_by_role("button", name="Save").click()

    key = "a/../b c+&%"
    with Cluster("a", "--ui --http-data --ui-write") as cluster:
        cluster.kv("put", key, "first")
        cluster.kv("put", b"\xff", b"\xfe")
        page.goto(cluster.url(1) + "/#keys")
        page.get_by_text(key).click()
        expect(page.get_by_label("Value")).to_be_editable()
        cluster.kv("put", key, "theirs", "--ttl", "5h")
        save("mine")
        expect(page.locator("output")).to_contain_text("Not saved. The key has changed")
        page.once("dialog", lambda question: question.accept())
        page.keyboard.press("Escape")
        expect(page.locator("#entries")).to_contain_text("theirs")
        page.get_by_role("button", name=key).click()
        save("mine\nü")
        cluster.until(lambda: cluster.kv("get", key)["value"] == "mine\nü")

        page.get_by_text("base64:/w==").click()
        expect(page.get_by_text("Delete")).to_be_enabled()
        expect(page.get_by_text("Save")).to_be_disabled()
        page.once("dialog", lambda question: question.accept())
        page.get_by_text("Delete").click()
        page.get_by_text("New key").click()
        page.get_by_label("Key").fill("new")
        save("")
        expect(page.locator("#entries button")).to_have_text([key, "new"])
        expect(page.locator("#entries td:last-child")).to_have_text(["4.9 h", "never"])


def test_an_edit_keeps_a_deadline_that_was_set_after_the_listing(page: Page) -> None:
    with Cluster("a", "--ui --http-data --ui-write") as cluster:
        for key in ("late", "permanent"):
            cluster.kv("put", key, "first")
        page.goto(cluster.url(1) + "/#keys")
        expect(page.locator("#entries td:last-child")).to_have_text(["never", "never"])
        cluster.kv("ttl", "late", "--set", "5h")
        for key in ("late", "permanent"):
            page.get_by_role("button", name=key).click()
            page.get_by_label("Value").fill("second")
            page.get_by_role("button", name="Save").click()
            expect(page.locator("dialog")).to_be_hidden()
        expect(page.locator("#entries td:nth-child(2)")).to_have_text(["second", "second"])
        expect(page.locator("#entries td:last-child")).to_have_text(["4.9 h", "never"])


def test_a_slow_save_names_its_key_and_leaves_another_draft_alone(page: Page) -> None:
    held: list[Route] = []

    def is_put(route: Route) -> bool:
        return route.request.method == "PUT"

    def save_and_close(key: str) -> None:
        page.get_by_role("button", name=key).click()
        page.get_by_label("Value").fill("saved")
        with page.expect_request(lambda request: request.method == "PUT"):
            page.get_by_role("button", name="Save").click()
        expect(page.locator("output")).to_have_text(f"Saving {key}…")
        expect(page.get_by_role("button", name="Save")).to_be_disabled()
        page.keyboard.press("Escape")

    with Cluster("a", "--ui --http-data --ui-write") as cluster:
        for key in ("u/1", "u/2", "u/3"):
            cluster.kv("put", key, "first")
        page.goto(cluster.url(1) + "/#keys")
        page.route("**/v1/keys?key=*", lambda route: held.append(route) if is_put(route) else route.continue_())
        save_and_close("u/1")
        save_and_close("u/3")
        page.get_by_role("button", name="u/2").click()
        page.get_by_label("Value").fill("draft")

        held[0].continue_()
        expect(page.locator("#results")).to_contain_text("Saving u/1: done.")
        expect(page.get_by_label("Value")).to_be_visible()
        expect(page.get_by_label("Value")).to_have_value("draft")
        expect(page.locator("output")).not_to_contain_text("u/1")

        page.once("dialog", lambda question: question.accept())
        page.keyboard.press("Escape")
        visit(page, "nodes")
        held[1].abort()
        failure = page.locator("#results .warning")
        expect(failure).to_be_visible()
        expect(failure).to_contain_text("Saving u/3: The node did not respond.")
        failure.get_by_text("Dismiss").click()
        expect(failure).to_have_count(0)


def test_the_editor_does_not_change_the_keys_of_topics_and_blobs(page: Page, tmp_path: Path) -> None:
    with Cluster("a", "--ui --http-data --ui-write") as cluster:
        cluster.kv("topic", "create", "jobs")
        cluster.kv("publish", "jobs", "job")
        (tmp_path / "film").write_text("film")
        cluster.kv("blob", "put", "films/trailer", str(tmp_path / "film"))
        cluster.kv("put", "topics/of/an/application", "first")
        page.goto(cluster.url(1) + "/#keys")
        for key in ["topics/jobs/settings", "topics/jobs/{jobs/0}head", "blobs/films/o/trailer", "blobs/films/c/"]:
            page.get_by_role("button", name=key).click()
            page.once("dialog", lambda dialog: dialog.accept())
            page.get_by_role("button", name="Delete").click()
            expect(page.locator("output")).to_contain_text("is part of a topic or blob")
            page.keyboard.press("Escape")

        page.get_by_text("New key").click()
        page.get_by_label("Key").fill("topics/jobs/{jobs/0}extra")
        page.get_by_role("button", name="Save").click()
        expect(page.locator("output")).to_contain_text("part of a topic")
        page.keyboard.press("Escape")

        page.get_by_role("button", name="topics/of/an/application").click()
        page.get_by_label("Value").fill("second")
        page.get_by_role("button", name="Save").click()
        expect(page.locator("#entries")).to_contain_text("second")


def test_it_asks_for_a_token_and_shows_only_what_its_user_may_see(page: Page) -> None:
    with Cluster("abc", "--ui --http-data", secure=True) as cluster:
        cluster.kv("auth", "enable")
        # A user can have markup only in its prefixes.
        with pytest.raises(Failure, match="name"):
            cluster.kv("user", "add", MARKUP, "--monitor")
        cluster.kv("put", MARKUP, "own")
        cluster.kv("put", "other", "secret")
        page.goto(cluster.url(1))
        sign_in(page, "kv_wrong")
        expect(page.get_by_role("alert")).to_contain_text("token")
        sign_in(page, cluster.kv("user", "add", "ann", "--monitor")["token"] + "\u200b ")
        expect(page.locator("h1")).to_have_text("Healthy")
        assert page.evaluate("localStorage.length + sessionStorage.length + document.cookie.length") == 0
        cluster.kv("user", "revoke", "ann")
        expect(page.locator("#live")).to_be_empty()

        sign_in(page, cluster.kv("user", "add", "bob", "--read", MARKUP)["token"])
        expect(page.get_by_role("alert")).to_contain_text("bob")
        expect(page.get_by_label("Token")).to_be_visible()

        sign_in(page, cluster.kv("user", "add", "eve", "--monitor", "--read", MARKUP)["token"])
        visit(page, "keys")
        expect(page.locator("#entries button")).to_have_text([MARKUP])
        expect(page.locator("#readable button")).to_have_text([MARKUP])

        page.get_by_role("button", name="Sign out").click()
        expect(page.get_by_label("Token")).to_be_visible()
        expect(page.locator("#live")).to_be_empty()
        expect(page.locator("main")).not_to_contain_text(MARKUP)


def test_the_keys_screen_offers_only_what_its_user_may_do(page: Page) -> None:
    with Cluster("a", "--ui --http-data --ui-write", secure=True) as cluster:
        cluster.kv("auth", "enable")
        for key in ("app/1", "u/1"):
            cluster.kv("put", key, "first")
        page.goto(cluster.url(1) + "/#keys")
        sign_in(page, cluster.kv("user add reader --monitor --read app/ --read u/")["token"])
        expect(page.locator("#readable button")).to_have_text(["app/", "u/"])
        expect(page.locator("#entries button")).to_have_text(["app/1"])
        expect(page.get_by_text("New key")).to_be_hidden()
        page.get_by_role("button", name="app/1").click()
        expect(page.locator("output")).to_contain_text("You may not change this key.")
        expect(page.locator("dialog").get_by_role("button")).to_have_text(["Close"])
        page.keyboard.press("Escape")

        page.get_by_role("button", name="Sign out").click()
        sign_in(page, cluster.kv("user add writer --monitor --read app/ --write u/")["token"])
        page.get_by_role("button", name="u/", exact=True).click()
        page.get_by_role("button", name="u/1").click()
        page.get_by_label("Value").fill("second")
        page.get_by_role("button", name="Save").click()
        expect(page.locator("#results")).to_contain_text("Saving u/1: done.")

        page.get_by_text("New key").click()
        for key, cause in [("app/2", "writer may not"), ("u/" + "x" * 5000, "bytes")]:
            page.get_by_label("Key").fill(key)
            page.get_by_role("button", name="Save").click()
            expect(page.locator("output")).to_contain_text(re.compile(f"{cause}.*\\. Nothing was changed\\.$"))


def test_similar_keys_can_be_told_apart(page: Page) -> None:
    long = "tenants/7c9e6679-7425-40de-944b-e07fc1f90ae7/sessions/" * 4
    with Cluster("a", "--ui --http-data") as cluster:
        for key in ("a", "a ", "a\u00a0", long):
            cluster.kv("put", key, "value")
        page.goto(cluster.url(1) + "/#keys")
        keys = page.locator("#entries button")
        expect(keys).to_have_text(["a", "a\\u{20}", "a\\u{a0}", long])
        assert keys.last.evaluate("key => key.scrollWidth <= key.clientWidth")
        expect(page.locator("#entries td:last-child").last).to_be_in_viewport()


def test_a_listing_goes_back_and_keeps_its_prefix(page: Page) -> None:
    with Cluster("a", "--ui --http-data") as cluster:
        keys = ["a", *(f"b &?/{number}" for number in range(100, 201))]
        cluster.import_lines(json.dumps({"key": key, "value": ""}).encode() + b"\n" for key in keys)
        page.goto(cluster.url(1) + "/#keys")
        first = page.locator("#entries button").first
        expect(first).to_have_text("a")
        page.get_by_label("Prefix").fill("b &?/")
        page.keyboard.press("Enter")
        expect(first).to_have_text("b &?/100")
        for button, number in [("Next", 150), ("Next", 200), ("Previous", 150), ("Previous", 100)]:
            page.get_by_text(f"{button} page").click()
            expect(first).to_have_text(f"b &?/{number}")
        expect(page.get_by_text("Previous page")).to_be_hidden()

        visit(page, "nodes")
        visit(page, "keys")
        page.reload()
        expect(first).to_have_text("b &?/100")
        expect(page.get_by_label("Prefix")).to_have_value("b &?/")


def test_the_editor_opens_the_current_value_and_asks_before_it_discards_a_draft(page: Page) -> None:
    with Cluster("a", "--ui --http-data --ui-write") as cluster:
        for key in ("changed", "deleted"):
            cluster.kv("put", key, "listed")
        page.goto(cluster.url(1) + "/#keys")
        expect(page.locator("#entries button")).to_have_count(2)
        cluster.kv("put", "changed", "\ufeffcurrent")
        cluster.kv("del", "deleted")

        page.get_by_role("button", name="deleted").click()
        expect(page.locator("output")).to_contain_text("no longer exists")
        expect(page.get_by_role("button", name="Save")).to_be_disabled()
        page.keyboard.press("Escape")

        page.get_by_role("button", name="changed").click()
        expect(page.get_by_label("Value")).to_have_value("\ufeffcurrent")
        page.get_by_label("Value").fill("draft")
        # Playwright declines each confirmation.
        for _ in range(3):
            page.keyboard.press("Escape")
        page.get_by_role("button", name="Close").click()
        page.get_by_role("button", name="Save").click()
        expect(page.locator("#results")).to_contain_text("Saving changed: done.")
        assert cluster.kv("get", "changed")["value"] == "draft"


def test_the_screens_agree_on_leaders_and_a_lost_page_links_to_the_others(page: Page) -> None:
    with Cluster("abc", "--ui") as cluster:
        page.goto(cluster.url(1))
        expect(page.locator("#leaders a")).to_contain_text(["leads 4"] * 3)
        visit(page, "nodes")
        expect(page.locator("table").first.locator("td:nth-child(5)")).to_have_text(["4"] * 3)

        cluster.kill(1)
        links = page.get_by_role("alert").get_by_role("link")
        expect(links).to_have_text(["Open node 2", "Open node 3"])
        links.last.click()
        expect(page.locator("#live")).to_contain_text("from node 3")


def test_the_topics_return_after_an_outage(page: Page) -> None:
    with Cluster("abc", "--ui --http-data") as cluster:
        cluster.kv("topic create jobs --group workers")
        cluster.kill(2, 3)
        page.goto(cluster.url(1) + "/#topics")
        expect(page.locator("#live")).to_contain_text("can't be listed")
        for number in (2, 3):
            cluster.node(number).start()
        expect(page.get_by_text("workers")).to_be_visible()


def test_a_new_cluster_raises_no_alarm(page: Page) -> None:
    # A `with` block would start all nodes, and wait for them.
    cluster = Cluster("abc", "--ui")
    try:
        first = cluster.add(f"--node 1 {cluster.address_flags(1)}")
        cluster.until(lambda: fetch(first.http, "/"))
        page.goto(cluster.url(1))
        expect(page.get_by_role("alert")).to_contain_text("starting")
        page.evaluate("""() => {
            window.alarms = [];
            const record = () => live.querySelectorAll("article.critical").forEach((it) => alarms.push(it.textContent));
            new MutationObserver(record).observe(live, { childList: true, subtree: true });
        }""")
        for number in (2, 3):
            cluster.add(f"--node {number} {cluster.address_flags(number)}")
        cluster.init()
        expect(page.locator("h1")).to_have_text("Healthy")
        assert page.evaluate("alarms") == []
    finally:
        cluster.__exit__(None)


def test_signing_out_leaves_no_key_or_value_in_the_page(page: Page) -> None:
    held: list[Route] = []
    with Cluster("a", "--ui --http-data --ui-write", secure=True) as cluster:
        cluster.kv("auth", "enable")
        cluster.kv("put", "app/secret-key", "secret-value")
        token = cluster.kv("user add ann --monitor --write app/")["token"]
        page.goto(cluster.url(1) + "/#keys")
        sign_in(page, token)
        page.get_by_role("button", name="app/secret-key").click()
        page.get_by_label("Value").fill("secret-draft")

        # This save ends only after its user has left.
        page.route("**/v1/keys?key=*", lambda it: held.append(it) if it.request.method == "PUT" else it.continue_())
        with page.expect_request(lambda request: request.method == "PUT"):
            page.get_by_role("button", name="Save").click()
        page.keyboard.press("Escape")
        page.get_by_role("button", name="Sign out").click()
        assert "secret" not in page_contents(page)
        with page.expect_response(lambda response: response.request.method == "PUT"):
            held[0].continue_()

        # A revoked user is signed out while the editor is open.
        sign_in(page, token)
        page.get_by_role("button", name="app/secret-key").click()
        expect(page.get_by_label("Value")).to_be_editable()
        expect(page.locator("#results")).to_be_empty()
        cluster.kv("user", "revoke", "ann")
        expect(page.get_by_label("Token")).to_be_visible()
        assert "secret" not in page_contents(page)


def test_going_back_or_reloading_asks_before_it_discards_a_draft(page: Page) -> None:
    with Cluster("a", "--ui --http-data --ui-write") as cluster:
        page.goto(cluster.url(1))
        visit(page, "keys")
        page.get_by_text("New key").click()
        page.get_by_label("Value").fill("draft")
        for action in ("history.back()", "location.reload()"):
            with page.expect_event("dialog") as question:
                page.evaluate(f"setTimeout(() => {action})")
            question.value.dismiss()
            expect(page).to_have_url(re.compile("#keys$"))
            expect(page.get_by_label("Value")).to_be_visible()
            expect(page.get_by_label("Value")).to_have_value("draft")

        page.once("dialog", lambda question: question.accept())
        page.go_back()
        expect(page.get_by_text(SCREENS["overview"])).to_be_visible()


def test_a_conflict_names_its_cause_and_shows_the_stored_value_beside_the_draft(page: Page) -> None:
    save, status = page.get_by_role("button", name="Save"), page.locator("output")
    with Cluster("a", "--ui --http-data --ui-write") as cluster:
        cluster.kv("put", "k", "first")
        page.goto(cluster.url(1) + "/#keys")
        page.get_by_role("button", name="k", exact=True).click()
        page.get_by_label("Value").fill("mine")
        expect(status).to_contain_text("Save keeps the key's time to live")

        cluster.kv("put", "k", "theirs")
        save.click()
        expect(status).to_contain_text("Not saved. The key has changed")
        expect(status).to_contain_class("critical")
        expect(page.get_by_label("Stored now")).to_have_value("theirs")

        cluster.kv("del", "k")
        save.click()
        expect(status).to_contain_text("Not saved. The key has expired or was deleted")
        expect(page.get_by_label("Stored now")).to_be_hidden()
        save.click()
        expect(page.locator("#results")).to_contain_text("Saving k: done.")

        page.get_by_text("New key").click()
        page.get_by_label("Key").fill("k")
        for _ in range(2):
            save.click()
            expect(status).to_contain_text("Not saved. A key with this name already exists")
        assert cluster.kv("get", "k")["value"] == "mine"


def test_a_save_to_a_frozen_node_times_out_and_can_be_repeated(page: Page) -> None:
    with Cluster("a", "--ui --http-data --ui-write") as cluster:
        cluster.kv("put", "k", "first")
        page.goto(cluster.url(1) + "/#keys")
        page.get_by_role("button", name="k", exact=True).click()
        page.get_by_label("Value").fill("second")
        cluster.node(1).process.send_signal(signal.SIGSTOP)
        page.get_by_role("button", name="Save").click()
        expect(page.locator("output")).to_contain_text("may or may not have been saved")
        cluster.node(1).process.send_signal(signal.SIGCONT)
        page.get_by_role("button", name="Save").click()
        expect(page.locator("#results")).to_contain_text("Saving k: done.")


def test_the_list_shows_text_as_it_reads_and_counts_down(page: Page) -> None:
    persian, family = "\u0645\u06cc\u200c\u0631\u0648\u0645", "\U0001f469\u200d\U0001f467"
    with Cluster("a", "--ui --http-data") as cluster:
        for number, value in enumerate(['{\n  "a": 1\n}\n', persian, family, "a\u200db"]):
            cluster.kv(f"put {number} --ttl 5h", value)
        page.clock.install()
        page.goto(cluster.url(1) + "/#keys")
        expect(page.locator("#entries td:nth-child(2)")).to_have_text(['{ "a": 1 }', persian, family, "a\\u{200d}b"])
        assert persian in page.locator("#entries").inner_text()
        page.clock.fast_forward("02:00:00")
        expect(page.locator("#entries td:last-child").first).to_have_text("2.9 h")


def test_a_restarted_node_does_not_list_old_settings_as_events(page: Page) -> None:
    with Cluster("a", "--ui") as cluster:
        cluster.kv("config set slow-ms 77")
        cluster.restart()
        page.goto(cluster.url(1))
        expect(page.locator("dd").last).to_have_text("this node started")
        cluster.kv("config set repair-minutes 20")
        expect(page.locator("dl")).to_contain_text("repair-minutes is 20")
        expect(page.locator("dl")).not_to_contain_text("slow-ms")


def test_a_browser_without_a_certificate_learns_how_to_get_in(page: Page) -> None:
    with Cluster("a", "--ui", secure=True) as cluster:
        page.goto(cluster.url(1))
        expect(page.get_by_role("alert")).to_contain_text(re.compile("openssl pkcs12.*kv auth enable"))


def test_a_browser_that_trusts_the_cluster_signs_in_with_its_certificate(tmp_path: Path) -> None:
    with Cluster("a", "--ui", secure=True) as cluster:
        cluster.kv("auth", "enable")
        with tab_with_certificate(tmp_path, cluster.directory, "admin") as page:
            page.goto(cluster.url(1))
            expect(page.locator("#live")).to_contain_text("· admin")
            expect(page.get_by_label("Token")).to_be_hidden()


def test_firefox_shows_each_screen_and_saves_a_key(tmp_path: Path) -> None:
    with Cluster("a", "--ui --http-data --ui-write") as cluster, firefox(tmp_path, cluster.url(1)) as evaluate:

        def until_shown(text: str) -> None:
            cluster.until(lambda: text in evaluate("document.body.innerText"))

        cluster.kv("put", "k", "first")
        for screen, text in [*SCREENS.items(), ("keys", "first")]:
            evaluate(f"location.hash = '{screen}'")
            until_shown(text)
        evaluate("document.querySelector('#entries button').click()")
        until_shown("Save keeps")
        evaluate("const form = document.querySelector('dialog form'); form.value.value = 'second'; form.save.click()")
        until_shown("Saving k: done.")
        assert cluster.kv("get", "k")["value"] == "second"
