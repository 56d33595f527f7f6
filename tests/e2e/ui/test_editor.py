"""The editor must write exactly what was typed, keep it until then, and not guess the outcome."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import TYPE_CHECKING

import pytest
from playwright.sync_api import Route, expect

from kvorum.client import Client
from kvorum.testing import Factory, Member
from tests.e2e.ui.fake_responses import encode_base64, make_cluster_responses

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


def test_end_of_a_lease_is_not_blamed_on_another_client(
    open_tab: TabFactory, db: Client[str]
) -> None:
    with db.lease(ttl=600) as lease:
        db.put("/leased", "old", lease=lease)
        page = open_tab().open("#/keys")
        start_editing(page, "/leased").fill("new")
    page.get_by_role("button", name="Save").click()
    expect(page.get_by_role("alert")).to_contain_text("the key has expired with its lease, or")


def test_user_who_can_only_read_a_key_is_not_offered_to_edit_it(open_tab: TabFactory) -> None:
    key = "/app/config/database.json"
    permissions = [
        {"key": encode_base64("/app/"), "range_end": encode_base64("/app0")},
        {"key": encode_base64("/app/config/database"), "permType": "READWRITE"},
    ]
    tab = open_tab()
    tab.mock_responses(
        make_cluster_responses(degraded=False)
        | {"auth/user/get": {"roles": ["app"]}, "auth/role/get": {"perm": permissions}}
    )
    # This is how `kvorumctl ui` names its user.
    login = {"Kvorum-User": "ada"}
    tab.page.route("**/insight/tree", lambda route: route.fulfill(json={}, headers=login))
    page = tab.open(f"#/keys?k={key}")
    expect(page.get_by_role("button", name="Read only")).to_be_visible()
    expect(page.get_by_role("link", name="Edit", exact=True)).to_have_count(0)
    page.evaluate("location.hash = '#/keys?k=/app/config/database'")
    expect(page.get_by_role("link", name="Write", exact=True)).to_be_visible()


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
