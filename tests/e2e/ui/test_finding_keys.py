"""A link or a search leads to what it names, or the page says why it cannot."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import TYPE_CHECKING

import pytest
from playwright.sync_api import Route, expect

from harness.polling import wait_for
from kvorum.client import Client
from kvorum.testing import Cluster, Member
from tests.e2e.ui.gateway_client import call_gateway

if TYPE_CHECKING:
    from playwright.sync_api import Locator, Page

    from harness.dashboard.browser import DashboardTab

TabFactory = Callable[..., "DashboardTab"]


@pytest.fixture
def db(shared_member: Member) -> Iterator[Client[str]]:
    with Client(shared_member.url) as client:
        yield client


def write_versions(db: Client[str], key: str, count: int, text: str = "value") -> None:
    for number in range(1, count + 1):
        db.put(key, f"{text} {number}")


def follow(page: Page, fragment: str) -> Locator:
    """Load a link anew, and return the section with the value."""
    page.goto(f"{page.url.partition('#')[0]}{fragment}")
    page.reload()
    return page.locator("section.value")


def test_link_opens_its_version_or_says_why_not(
    open_tab: TabFactory, db: Client[str], shared_member: Member
) -> None:
    write_versions(db, "/linked", 30)
    page = open_tab().open("#/keys?k=/linked")
    page.get_by_role("link", name="15", exact=True).click()
    page.get_by_role("link", name="Difference").click()
    expect(page.get_by_role("heading", name="Version 15 compared to 14")).to_be_visible()
    link, numbered_link = f"#{page.url.partition('#')[2]}", "#/keys?k=/linked&v=15&vs=14"

    write_versions(db, "/linked", 10, "later")
    for fragment in (link, numbered_link):
        expect(follow(page, fragment).locator(".line code")).to_have_text(["value 14", "value 15"])

    db.delete("/linked")
    write_versions(db, "/linked", 16, "second")
    expect(follow(page, link).locator(".line code")).to_have_text(["value 14", "value 15"])
    expect(follow(page, numbered_link)).to_contain_text("deleted and created again")

    shared_member.compact()
    for fragment, reason in (
        (link, "has been compacted"),
        (numbered_link, "Version 15 has been compacted"),
        ("#/keys?k=/linked&v=17", "There is no version 17"),
        ("#/keys?k=/linked&v=@99999", "does not exist yet"),
        ("#/keys?k=/linked&v=x", "is not a version"),
    ):
        section = follow(page, fragment)
        expect(section).to_contain_text(reason)
        expect(section.locator(".code")).to_have_count(0)


def test_every_old_version_can_be_reached_and_opens_in_view(
    open_tab: TabFactory, db: Client[str]
) -> None:
    write_versions(db, "/busy", 125)
    tab = open_tab()
    page = tab.open("#/keys?k=/busy")
    page.get_by_role("link", name="Older versions").click()
    for width, number in ((1400, "6"), (390, "7")):
        tab.resize(width)
        page.get_by_role("link", name=number, exact=True).click()
        expect(page.get_by_text(f"value {number}", exact=True)).to_be_in_viewport()
    page.get_by_role("link", name="Older versions").click()
    expect(page.locator(".versions tbody a")).to_have_text(["5", "4", "3", "2", "1"])


def test_large_value_is_never_called_empty(open_tab: TabFactory, db: Client[str]) -> None:
    db.put("/large", "start\n" + "0123456789\n" * 105_000)
    page = open_tab().open("#/keys")
    delayed: list[Route] = []
    page.route("**/kv/range", lambda route: delayed.append(route), times=1)
    with page.expect_request("**/kv/range"):
        page.get_by_role("link", name="/large").click()
    section = page.locator("section.value")
    expect(section).to_contain_text("Loading the value")
    delayed[0].fulfill(status=503, body='{"code": 14, "message": "too busy"}')
    expect(section).to_contain_text("too busy")
    expect(section.locator(".line code").first).to_have_text("start")  # without a reload


def test_member_without_leader_does_not_call_its_keys_current(
    open_tab: TabFactory, kvorum_cluster: Cluster
) -> None:
    member = kvorum_cluster.members[0]
    member.isolate()
    wait_for(
        lambda: "leader" not in call_gateway(member, "maintenance/status"), "the leader's loss"
    )
    page = open_tab(member.url).open("#/keys")
    expect(page.get_by_text("may lack the latest changes")).to_be_visible()


def test_enter_opens_what_the_search_finds(open_tab: TabFactory, db: Client[str]) -> None:
    for key in ("users/ann", "users/ ann", "/shop/cart"):
        db.put(key, "v")
    page = open_tab().open("#/keys")
    search = page.get_by_label("Key or prefix")
    search.fill("users")
    search.press("Enter")
    page.get_by_role("link", name="users/").click()
    expect(page.locator(".tree a")).to_have_text(["users/", "\\x20ann", "ann"])
    expect(page.get_by_text("This key does not exist")).to_have_count(0)
    search.fill("users/\\x20ann")
    search.press("Enter")
    expect(page.get_by_role("region", name="Value")).to_contain_text("v")

    page.keyboard.press("Control+k")
    page.get_by_role("combobox", name="Find or run").fill("/shop/cart")
    page.keyboard.press("Enter")
    expect(page.locator("h1.key")).to_have_text("/shop/cart")


@pytest.mark.parametrize(
    ("module", "text"), [("app.js", "failed to load"), ("pages/keys.js", "is not responding")]
)
def test_page_that_loses_its_member_while_loading_says_so_and_recovers(
    open_tab: TabFactory, fresh_member: Member, module: str, text: str
) -> None:
    def kill_member(route: Route) -> None:
        fresh_member.kill()
        route.abort()

    page = open_tab(fresh_member.url).page
    # The browser asks for both at once, so the kill could also cut off the script that reports it.
    script = page.request.get(f"{fresh_member.url}/ui/reload_on_error.js")
    page.route("**/ui/reload_on_error.js", lambda route: route.fulfill(response=script))
    page.route(f"**/ui/{module}", kill_member, times=1)
    page.goto(f"{fresh_member.url}/ui/#/keys")
    expect(page.locator("body")).to_contain_text(text)
    fresh_member.restart()
    expect(page.get_by_role("heading", name="No keys yet")).to_be_visible()
