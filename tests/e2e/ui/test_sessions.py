"""What a user sees depends on their own roles, and never on who has used the tab before."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import TYPE_CHECKING

import pytest
from playwright.sync_api import Route, expect

from harness.polling import wait_for
from kvorum.client import Client
from kvorum.testing import Factory, Member
from tests.e2e.ui.gateway_client import PASSWORD, enable_auth

if TYPE_CHECKING:
    from playwright.sync_api import Page

    from harness.dashboard.browser import DashboardTab

TabFactory = Callable[..., "DashboardTab"]

RECORD_LEAKS_SCRIPT = """new MutationObserver(() => {
  const fields = [...document.querySelectorAll("textarea")].map(({ value }) => value);
  if (/classified/.test(document.body.textContent + fields)) window.hasLeaked = true;
}).observe(document.body, { subtree: true, childList: true, characterData: true })"""
READ_TRACES_SCRIPT = """[
  document.documentElement.outerHTML, location.href, document.cookie,
  [...document.querySelectorAll("input")].map(({ value }) => value),
  navigation.entries().map(({ url }) => url), { ...localStorage }, { ...sessionStorage },
]"""


@pytest.fixture(scope="module")
def shared_member(kvorum_factory: Factory) -> Iterator[Member]:
    with kvorum_factory.member(ui="write", bcrypt_cost=4) as member, Client(member.url) as db:
        for key in ("/app/a", "/app/b", "/flag", "/prod/a", "shard/b", "shard/x"):
            db.put(key, "classified" if key == "/prod/a" else "plain")
        for name in ("dev", "mixed"):
            db.auth.add_user(name, password=PASSWORD)
            db.auth.add_role(name)
            db.auth.grant_role(name, name)
            db.auth.grant_permission(name, "readwrite", prefix="/app/")
        db.auth.grant_permission("mixed", "read", key="/flag")
        db.auth.grant_permission("mixed", "read", start="shard/a", end="shard/m")
        db.auth.grant_permission("mixed", "read", start="x", end=None)
        for name in ("shop", "log"):
            db.put(f"{name}/a", "plain")
            db.auth.add_user(name, password=PASSWORD)
            db.auth.add_role(name)
            db.auth.grant_role(name, name)
            db.auth.grant_permission(name, "read", prefix=f"{name}/")
        enable_auth(member, "nobody")
        yield member


def expire_login(page: Page) -> None:
    """Have the next save refused, as if the token had expired or the member had restarted."""
    error = '{"code": 16, "message": "etcdserver: invalid auth token"}'
    page.route("**/kv/txn", lambda route: route.fulfill(status=401, body=error), times=1)
    page.get_by_role("button", name="Save").click()
    expect(page.get_by_label("User")).to_be_focused()


def test_expired_login_keeps_data_and_draft_only_for_the_same_user(open_tab: TabFactory) -> None:
    tab = open_tab()
    page = tab.open("#/keys?k=/prod/a&edit=yes")
    tab.log_in("root", PASSWORD)
    field = page.get_by_label("Value of /prod/a")
    field.fill("classified draft")
    expire_login(page)
    tab.log_in("root", PASSWORD)
    expect(field).to_have_value("classified draft")

    expire_login(page)
    page.evaluate(RECORD_LEAKS_SCRIPT)
    tab.log_in("nobody", PASSWORD)
    expect(page.get_by_role("button", name="nobody")).to_be_visible()
    page.goto(f"{tab.url}/ui/#/keys?k=/prod/a&edit=yes")
    expect(page.get_by_text("User nobody does not have permission")).to_be_visible()
    assert not page.evaluate("window.hasLeaked")


def log_out(page: Page) -> None:
    page.locator("button.who").click()
    page.get_by_role("option", name="Log out").click()


def read_traces(page: Page) -> str:
    """Return everything in which a tab could keep a name."""
    return str(page.evaluate(READ_TRACES_SCRIPT))


def leave_traces(tab: DashboardTab) -> Page:
    page = tab.open("#/keys?k=/prod/dismissal-1")
    tab.log_in("root", PASSWORD)
    for name in ("Queues", "Leases"):
        page.get_by_role("navigation").get_by_role("link", name=name).click()
        expect(page.get_by_role("heading", name=name, level=1)).to_be_attached()
        page.goto(f"{page.url}?search=dismissal")
        expect(page.get_by_role("searchbox")).to_have_value("dismissal")
    for name in ("dismissal-2", "dismissal-3"):
        page.goto(f"{tab.url}/ui/#/keys?k=/prod/{name}")
        expect(page.locator("main")).to_contain_text(name)
    page.go_back()  # so that there are entries on both sides
    expect(page.locator("main")).to_contain_text("dismissal-2")
    return page


@pytest.mark.parametrize("end", ["logout", "reload", "expiry"])
def test_next_user_finds_no_names(open_tab: TabFactory, end: str) -> None:
    tab = open_tab()
    page = leave_traces(tab)
    if end == "logout":
        log_out(page)
        wait_for(lambda: "dismissal" not in read_traces(page), "a clean login form")
    elif end == "reload":
        page.reload()
    else:
        error = '{"code": 16, "message": "etcdserver: invalid auth token"}'
        page.route("**/v3/**", lambda route: route.fulfill(status=401, body=error), times=1)
    tab.log_in("dev", PASSWORD)
    expect(page.get_by_role("button", name="dev")).to_be_visible()
    wait_for(lambda: "dismissal" not in read_traces(page), "a fresh start")
    assert "root" not in page.evaluate("JSON.stringify(history.state)")


def test_history_is_replaced_on_return_if_it_cannot_be_erased(open_tab: TabFactory) -> None:
    tab = open_tab()
    tab.context.add_init_script("window.navigation = undefined")
    page = leave_traces(tab)
    log_out(page)
    for move in (page.go_forward, page.go_back, page.go_back):
        move()
        expect(page).to_have_url(f"{tab.url}/ui/#/")


def test_link_and_own_address_survive_a_login(open_tab: TabFactory) -> None:
    tab = open_tab()
    page = leave_traces(tab)
    page.reload()
    tab.log_in("root", PASSWORD)
    expect(page.locator("main")).to_contain_text("dismissal-2")
    page.reload()
    expect(page.get_by_label("User")).to_be_visible()
    page.goto(f"{tab.url}/ui/#/keys?k=/app/a")
    tab.log_in("dev", PASSWORD)
    wait_for(lambda: "dismissal" not in read_traces(page), "a fresh start")
    expect(page.get_by_role("region", name="Value")).to_contain_text("plain")


def test_logout_asks_before_it_discards_a_draft(open_tab: TabFactory) -> None:
    tab = open_tab()
    page = tab.open("#/keys?k=/prod/a&edit=yes")
    tab.log_in("root", PASSWORD)
    field = page.get_by_label("Value of /prod/a")
    field.fill("draft")
    log_out(page)  # Playwright dismisses the question
    expect(field).to_have_value("draft")
    page.once("dialog", lambda dialog: dialog.accept())
    log_out(page)
    tab.log_in("root", PASSWORD)
    expect(page.get_by_role("button", name="root")).to_be_visible()
    page.goto(f"{tab.url}/ui/#/keys?k=/prod/a&edit=yes")
    expect(field).to_have_value("classified")


@pytest.mark.parametrize("name", ["shop", "log"])
def test_palette_finds_own_prefix_and_runs_no_action(open_tab: TabFactory, name: str) -> None:
    tab = open_tab()
    page = tab.open()
    tab.log_in(name, PASSWORD)
    expect(page.get_by_role("button", name=name, exact=True)).to_be_visible()
    page.keyboard.press("Control+k")
    page.get_by_role("combobox").fill("kvorum")  # the cluster, in the note of "Log out"
    expect(page.get_by_text("No results for")).to_be_visible()
    page.get_by_role("combobox").fill(name)
    page.keyboard.press("Enter")
    expect(page).to_have_url(f"{tab.url}/ui/#/keys?below={name}/")


def test_response_that_arrives_after_logout_is_dropped(open_tab: TabFactory) -> None:
    tab = open_tab()
    page = tab.open("#/keys?k=/prod/a")
    delayed: list[Route] = []
    page.route("**/insight/versions", lambda route: delayed.append(route), times=1)
    with page.expect_request("**/insight/versions"):
        tab.log_in("root", PASSWORD)
    log_out(page)
    page.evaluate(RECORD_LEAKS_SCRIPT)
    with page.expect_request_finished(lambda request: request is delayed[0].request):
        delayed[0].continue_()
    tab.log_in("nobody", PASSWORD)
    expect(page.get_by_role("button", name="nobody")).to_be_visible()
    page.goto(f"{tab.url}/ui/#/keys?k=/prod/a&edit=yes")
    expect(page.get_by_text("User nobody does not have permission")).to_be_visible()
    assert not page.evaluate("window.hasLeaked")


def test_narrow_role_starts_at_its_prefix(open_tab: TabFactory) -> None:
    tab = open_tab()
    page = tab.open("#/keys?k=/app/a")
    tab.log_in("dev", PASSWORD)
    expect(page.get_by_role("region", name="Value")).to_contain_text("plain")
    neighbor = page.get_by_role("link", name="b", exact=True)
    expect(neighbor).to_be_visible()
    search = page.get_by_label("Key or prefix")
    search.fill("/pr")
    expect(page.get_by_role("heading", name="permission to read /pr")).to_be_visible()
    expect(search).to_be_focused()
    search.fill("/ap")
    expect(neighbor).to_be_visible()
    search.fill("/prod/a")
    search.press("Enter")
    expect(page.get_by_text("User dev does not have permission")).to_be_visible()
    expect(page.get_by_text("You have permission")).to_have_count(0)


def test_ranges_are_shown_to_their_user_and_to_root(open_tab: TabFactory) -> None:
    tab = open_tab()
    page = tab.open("#/keys")
    tab.log_in("mixed", PASSWORD)
    expect(page.locator(".tree a")).to_have_text(["/app/", "/flag", "shard/b"])
    tab.open("#/users")
    tab.log_in("root", PASSWORD)
    reads = tab.find_row("Permissions", "mixed").get_by_role("cell").first
    reads.get_by_text("1 more").click()
    expect(reads.locator("div")).to_have_text(
        [
            "/app/ (prefix)",
            "/flag (one key)",
            "shard/a to shard/m (exclusive)",
            "x and all after it",
        ]
    )
