"""Test the Keys, Users and Leases pages against a real member."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import TYPE_CHECKING

import pytest
from playwright.sync_api import expect

from kvorum.client import Client
from kvorum.testing import Factory, Member

if TYPE_CHECKING:
    from harness.dashboard.browser import DashboardTab

XSS_IMAGE = "<img src=x onerror=\"document.title='run'\">"
XSS_PAYLOAD = f"{XSS_IMAGE}<script>document.title='run'</script>"


@pytest.fixture(scope="module")
def writable_member(kvorum_factory: Factory) -> Iterator[Member]:
    """A member that allows writes from the dashboard."""
    with kvorum_factory.member(ui="write") as member:
        yield member


@pytest.fixture
def db(writable_member: Member) -> Iterator[Client[str]]:
    with Client(writable_member.url) as client:
        client.delete(start="", end=None)
        yield client


def test_key_tree_loads_more_rows_on_scroll(
    open_tab: Callable[..., DashboardTab], writable_member: Member, db: Client[str]
) -> None:
    for number in range(450):
        db.put(f"/many/{number:03}", "v")
    db.put("/config", "{}")
    tab = open_tab(writable_member.url)
    requests: list[str] = []
    tab.page.on("request", lambda request: requests.append(request.post_data or ""))
    page = tab.open("#/keys")
    rows = page.locator(".tree tbody tr")
    prefix_link = page.get_by_role("link", name="/many/")
    prefix_link.focus()
    prefix_link.press("ArrowRight")
    page.get_by_role("button", name="430 more").click()
    page.get_by_text("099", exact=True).scroll_into_view_if_needed()
    expect(rows).to_have_count(303)
    # Keys far below the scroll position have not been requested yet.
    assert not [request for request in requests if '"900"' in request]
    page.get_by_text("299", exact=True).scroll_into_view_if_needed()
    page.get_by_text("449", exact=True).scroll_into_view_if_needed()
    assert rows.count() == 452
    prefix_link.press("ArrowLeft")
    page.get_by_text("449", exact=True).wait_for(state="detached")
    page.go_back()
    page.get_by_text("000", exact=True).wait_for()
    page.keyboard.press("/")
    page.keyboard.type("/many/01")
    expect(rows).to_have_count(10)
    page.get_by_role("link", name="019", exact=True).wait_for()
    # Pressing "/" again and typing replaces the previous search.
    page.get_by_role("link", name="019", exact=True).focus()
    page.keyboard.press("/")
    page.keyboard.type("/conf")
    page.get_by_role("link", name="config", exact=True).wait_for()


def test_value_updates_live(
    open_tab: Callable[..., DashboardTab], writable_member: Member, db: Client[str]
) -> None:
    db.put("/app/a.json", '{"max": 20}')
    tab = open_tab(writable_member.url)
    frames: list[str | bytes] = []
    tab.page.on("websocket", lambda socket: socket.on("framereceived", frames.append))
    page = tab.open("#/keys?k=/app/a.json")
    page.get_by_text('"max": 20').wait_for()
    db.put("/app/a.json", '{"max": 40}')
    page.get_by_text('"max": 40').wait_for()
    assert any('"events"' in str(frame) for frame in frames)
    page.get_by_role("link", name="Difference").click()
    assert page.locator(".gone s").inner_text() == "20"
    assert page.locator(".new b").inner_text() == "40"


def test_editor_does_not_overwrite_concurrent_write(
    open_tab: Callable[..., DashboardTab], writable_member: Member, db: Client[str]
) -> None:
    db.put("/app/b", "one\ntwo")
    page = open_tab(writable_member.url).open("#/keys?k=/app/b")
    page.get_by_role("link", name="Edit").click()
    field = page.get_by_label("Value of /app/b")
    field.fill("one\nmine")
    db.put("/app/b", "theirs\ntwo")
    page.get_by_role("button", name="Save").click()
    page.get_by_text("Not saved: another client has changed the key").wait_for()
    assert db.get("/app/b", default="").raw == b"theirs\ntwo"
    assert field.input_value() == "one\nmine"
    page.get_by_role("button", name="Compare with the current value").click()
    page.locator(".gone", has_text="theirs").wait_for()
    page.get_by_role("button", name="Save").click()
    field.wait_for(state="detached")
    assert db.get("/app/b", default="").raw == b"one\nmine"


def test_keys_and_values_are_displayed_but_never_executed(
    open_tab: Callable[..., DashboardTab], writable_member: Member, db: Client[str]
) -> None:
    db.put(f"/x/{XSS_IMAGE}", XSS_PAYLOAD)
    db.put(b"/x/\xff\x00\\x41", b"\x00\x01text")
    db.put("/x/y.yaml", "a: 1\nb:\n  - 2")
    page = open_tab(writable_member.url).open("#/keys?open=/x/")
    page.get_by_role("link", name=XSS_IMAGE).click()
    page.locator(".code", has_text="onerror").wait_for()
    assert "run" not in page.title()
    page.get_by_role("link", name="\\xff\\x00\\x5cx41").click()
    page.get_by_text("00 01 74 65 78 74").wait_for()
    assert "a name with a zero byte" in page.locator(".versions .command").inner_text()
    page.get_by_role("link", name="y.yaml").click()
    page.get_by_text("13 B, YAML").wait_for()


def test_empty_state_is_shown_until_first_key(
    open_tab: Callable[..., DashboardTab], writable_member: Member, db: Client[str]
) -> None:
    tab = open_tab(writable_member.url)
    page = tab.open("#/keys")
    page.get_by_role("heading", name="No keys yet").wait_for()
    tab.screenshot_and_check("keys-empty")
    db.put("/hello", "world")
    page.get_by_role("link", name="/hello").wait_for(timeout=15_000)


def test_leases_page_shows_lock_holder_and_waiters(
    open_tab: Callable[..., DashboardTab], writable_member: Member, db: Client[str]
) -> None:
    with db.lock("/locks/deploy"):
        page = open_tab(writable_member.url).open("#/leases")
        row = page.get_by_role("row", name="/locks/deploy").first
        assert "127.0.0.1" in row.inner_text()
        assert "nobody" in row.inner_text()


def test_missing_read_permission_is_explained(
    open_tab: Callable[..., DashboardTab], kvorum_factory: Factory
) -> None:
    with kvorum_factory.member(bcrypt_cost=4) as member, Client(member.url) as db:
        db.put("/app/a", "1")
        db.put("/prod/a", "2")
        for name in ("root", "dev"):
            db.auth.add_user(name, password=name)
            db.auth.add_role(name)
            db.auth.grant_role(name, name)
        db.auth.grant_permission("dev", "read", prefix="/app/")
        db.auth.enable()
        tab = open_tab(member.url)
        page = tab.open("#/keys?below=/prod/")
        page.get_by_label("User").fill("dev")
        page.get_by_label("Password").fill("dev")
        page.get_by_role("button", name="Log in").click()
        page.get_by_role("heading", name="You do not have permission to read /prod/").wait_for()
        page.get_by_text(
            "User dev has the role dev. This role does not include this prefix."
        ).wait_for()
        command = "kvorumctl role grant-permission dev read /prod/ --prefix"
        assert command in page.locator(".command").inner_text()
        page.get_by_text("also gives access to all other users with the role dev").wait_for()
        tab.screenshot_and_check("keys-refused")
        page.get_by_role("link", name="Go to /app/").click()
        page.get_by_role("link", name="a", exact=True).click()
        page.locator(".code", has_text="1").wait_for()
        page.goto(f"{member.url}/ui/#/users")
        page.get_by_text("User dev does not have permission to see this.").wait_for()
