"""What a user sees depends on their own roles, and never on who has used the tab before."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import TYPE_CHECKING

import pytest
from playwright.sync_api import Route, expect

from kvorum.client import Client
from kvorum.testing import Factory, Member
from tests.e2e.ui.gateway_client import PASSWORD, enable_auth

if TYPE_CHECKING:
    from playwright.sync_api import Page

    from tests.e2e.ui.browser import DashboardTab

TabFactory = Callable[..., "DashboardTab"]

RECORD_LEAKS_SCRIPT = """new MutationObserver(() => {
  const fields = [...document.querySelectorAll("textarea")].map(({ value }) => value);
  if (/classified/.test(document.body.textContent + fields)) window.hasLeaked = true;
}).observe(document.body, { subtree: true, childList: true, characterData: true })"""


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
    expect(page.get_by_text("User nobody does not have permission")).to_be_visible()
    assert not page.evaluate("window.hasLeaked")


def test_response_that_arrives_after_logout_is_dropped(open_tab: TabFactory) -> None:
    tab = open_tab()
    page = tab.open("#/keys?k=/prod/a")
    delayed: list[Route] = []
    page.route("**/insight/versions", lambda route: delayed.append(route), times=1)
    with page.expect_request("**/insight/versions"):
        tab.log_in("root", PASSWORD)
    page.get_by_role("button", name="root").click()
    page.get_by_role("option", name="Log out").click()
    page.evaluate(RECORD_LEAKS_SCRIPT)
    with page.expect_request_finished(lambda request: request is delayed[0].request):
        delayed[0].continue_()
    tab.log_in("nobody", PASSWORD)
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
