"""The editor must write exactly what was typed, keep it until then, and not guess the outcome."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import TYPE_CHECKING

import pytest
from playwright.sync_api import Route, expect

from kvorum.client import Client
from kvorum.testing import Factory, Member

if TYPE_CHECKING:
    from playwright.sync_api import Locator, Page

    from harness.dashboard.browser import DashboardTab

TabFactory = Callable[..., "DashboardTab"]

BOM = "\N{BYTE ORDER MARK}"


@pytest.fixture(scope="module")
def shared_member(kvorum_factory: Factory) -> Iterator[Member]:
    with kvorum_factory.member(ui="write") as member:
        yield member


@pytest.fixture
def db(shared_member: Member) -> Iterator[Client[str]]:
    with Client(shared_member.url) as client:
        yield client


def start_editing(page: Page, key: str) -> Locator:
    page.goto(f"{page.url.partition('#')[0]}#/keys?k={key}")
    expect(page.locator("h1.key")).to_have_text(key)
    page.get_by_role("link", name="Edit", exact=True).click()
    field = page.get_by_label(f"Value of {key}")
    expect(field).to_be_focused()
    return field


def test_only_what_is_typed_changes(open_tab: TabFactory, db: Client[str]) -> None:
    page = open_tab().open("#/keys")
    cases = [
        ("host=a\r\nport=1\r\n", "Control+End Z", "host=a\r\nport=1\r\nZ"),
        ("a\r\nb", "Control+End Enter g", "a\r\nb\r\ng"),
        ("a\nb\r\nc\rd\n", "Control+Home ArrowDown Z", "a\nZb\r\nc\rd\n"),
        ("a\nb\r\nc\n", "Control+Home Delete Delete", "b\r\nc\n"),
        (f"{BOM}\n\ta\xa0\u2028 ", "Control+Home Z", f"{BOM}Z\n\ta\xa0\u2028 "),
    ]
    for number, (before, presses, after) in enumerate(cases):
        key = f"/exact/{number}"
        db.put(key, before)
        field = start_editing(page, key)
        for press in presses.split():
            page.keyboard.press(press)
        page.get_by_role("button", name="Save").click()
        expect(field).to_have_count(0)
        assert db.get(key, default="").raw == after.encode()


def test_draft_survives_other_key_and_binary_value(open_tab: TabFactory, db: Client[str]) -> None:
    db.put("/draft/a", "old\r\n")
    db.put("/draft/b", "other")
    tab = open_tab()
    page = tab.open("#/keys")
    field = start_editing(page, "/draft/a")
    field.fill("mine\n")
    page.get_by_role("link", name="b", exact=True).click()
    page.get_by_role("link", name="a", exact=True).click()
    page.get_by_role("link", name="Continue with it").click()
    expect(field).to_have_value("mine\n")
    with page.expect_event("dialog") as question:
        page.once("dialog", lambda dialog: dialog.dismiss())
        page.evaluate("setTimeout(() => location.reload())")
    assert question.value.type == "beforeunload"

    db.put("/draft/a", b"\0\1")
    page.get_by_role("button", name="Compare with the current value").click()
    expect(page.get_by_text("Saving replaces all of it")).to_be_visible()
    page.get_by_role("button", name="Save").click()
    expect(field).to_have_count(0)
    assert db.get("/draft/a", default="").raw == b"mine\r\n"


@pytest.mark.parametrize("error", ['{"code": 14, "message": "etcdserver: request timed out"}', ""])
def test_timeout_is_an_unknown_outcome(open_tab: TabFactory, db: Client[str], error: str) -> None:
    """The write takes effect after the error, as when a majority returns."""
    db.put("/late", "old")
    page = open_tab().open("#/keys")
    field = start_editing(page, "/late")
    field.fill("new")

    def fail(route: Route) -> None:
        if error:
            route.fulfill(status=503, body=error)
        else:
            route.abort()

    page.route("**/kv/txn", fail)
    page.get_by_role("button", name="Save").click()
    expect(page.get_by_role("alert")).to_contain_text("It is unknown whether the value was saved")
    db.put("/late", "new")
    expect(field).to_have_count(0)
    expect(page.get_by_role("region", name="Value")).to_contain_text("new")
