"""Render every dashboard page at common widths, in light and dark mode.

Screenshots are saved for comparison with the design mockups.
"""

from __future__ import annotations

import json
import re
from collections.abc import Callable
from contextlib import suppress
from typing import TYPE_CHECKING, Any

import pytest
from playwright.sync_api import expect

from kvorum import Client
from kvorum.client.errors import QuotaExceeded
from kvorum.testing import Factory
from tests.e2e.ui.fake_responses import (
    DEGRADED_TIME,
    HEALTHY_TIME,
    encode_base64,
    make_cluster_responses,
)
from tests.e2e.ui.gateway_client import PASSWORD, call_gateway, enable_auth

if TYPE_CHECKING:
    from harness.dashboard.browser import DashboardTab

PAGE_FRAGMENTS = {
    "overview": "#/",
    "keys": "#/keys?open=/app/config/regions/%0A/prod/%0A/registry/"
    "&k=/app/config/database.json&v=14&vs=13",
    "users": "#/users?prefix=/prod/",
    "queues": "#/queues",
    "leases": "#/leases",
    "traffic": "#/traffic?user=app",
    "space": "#/space",
    "members": "#/members/n2",
    "events": "#/events",
    "backups": "#/backups",
}


STATE_TIMES = {"healthy": HEALTHY_TIME, "degraded": DEGRADED_TIME}


@pytest.mark.parametrize("state", STATE_TIMES)
def test_every_page_fits_viewport_and_is_accessible(
    open_tab: Callable[..., DashboardTab], axe: str, state: str
) -> None:
    degraded = state == "degraded"
    tab = open_tab(dark=degraded)
    tab.mock_responses(make_cluster_responses(degraded=degraded), STATE_TIMES[state])
    for page, fragment in PAGE_FRAGMENTS.items():
        tab.open(fragment)
        # It is enough to check accessibility in the degraded state, because that state shows every
        # element that the healthy state does.
        tab.screenshot_and_check(f"{page}-{state}", axe if degraded else "")


def test_overview_fits_without_scrolling(open_tab: Callable[..., DashboardTab]) -> None:
    tab = open_tab()
    responses = make_cluster_responses(degraded=True)
    responses["insight/diagnose"]["members"] *= 2
    tab.mock_responses(responses, DEGRADED_TIME)
    assert tab.open().evaluate("document.documentElement.scrollHeight") <= 900


def lengthen_names(response: Any) -> Any:
    """Replace the short names of the mockups with names as long as those in production."""
    if callable(response):
        return lambda request: lengthen_names(response(request))
    text = json.dumps(response)
    for pattern, replacement in (
        (r"\bn([123])\b", r"kvorum-eu-central-\1"),
        (r'"app"', '"system:serviceaccount:checkout"'),
        (r"10\.0\.3\.7", "2001:db8:85a3:8d3:1319:8a2e:370:7348"),
        (r"10\.0\.3\.", "192.168.103.10"),
        (r"0\.9\.2", "1.10.0rc1"),
        ("timed out", "ResourceExhausted"),
        (encode_base64("/app/sessions/"), encode_base64("/registry/customresourcedefinitions/")),
    ):
        text = re.sub(pattern, replacement, text)
    return json.loads(text)


@pytest.mark.parametrize("page", PAGE_FRAGMENTS)
def test_long_names_are_not_clipped(open_tab: Callable[..., DashboardTab], page: str) -> None:
    tab = open_tab()
    responses = make_cluster_responses(degraded=True)
    tab.mock_responses(
        {method: lengthen_names(response) for method, response in responses.items()}, DEGRADED_TIME
    )
    tab.open(lengthen_names(PAGE_FRAGMENTS[page]))
    tab.screenshot_and_check(f"{page}-long-names")


def test_every_kind_of_clipped_text_is_found(open_tab: Callable[..., DashboardTab]) -> None:
    page = open_tab().page
    page.goto(
        """data:text/html,<p>readable</p>
        <p style="width: 20px; overflow: hidden; text-overflow: ellipsis">shortened</p>
        <p style="width: 20px"><b>overflowing</b></p>
        <p style="height: 5px; overflow: hidden">cropped</p>
        <canvas width="20"></canvas>
        <script>
          const context = document.querySelector("canvas").getContext("2d");
          context.clearRect(0, 0, 20, 20);
          context.fillText("painted", 0, 20);
        </script>"""
    )
    expected = ["painted (canvas)", "shortened (p)", "overflowing (p)", "cropped (p)"]
    assert page.evaluate("findClippedText()") == expected


def check_every_page(tab: DashboardTab, state: str) -> None:
    for name in PAGE_FRAGMENTS:
        # Follow the links, because loading an address would log the user out.
        tab.page.get_by_label("Pages").get_by_role("link", name=name).click()
        expect(tab.page.locator("h1").first).to_contain_text(
            "Writes" if name == "overview" else name.title()
        )
        expect(tab.page.locator("td.quiet:text-is('\N{EN DASH}')")).to_have_count(0)  # loading
        tab.screenshot_and_check(f"{name}-{state}")
        assert "`" not in tab.page.locator("main").inner_text(), name


def test_real_cluster_before_and_after_a_user_fills_it(
    open_tab: Callable[..., DashboardTab], kvorum_factory: Factory
) -> None:
    with kvorum_factory.cluster(
        quota_backend_bytes=16 << 20, autopilot=True, unsafe_no_fsync=False
    ) as cluster:
        member = cluster.members[0]
        token = enable_auth(member, "importer")
        call_gateway(member, "auth/user/grant", {"user": "importer", "role": "root"}, token=token)
        tab = open_tab(member.url)
        page = tab.open()
        tab.log_in("root", PASSWORD)
        check_every_page(tab, "real-healthy")

        with Client(member.url, user="importer", password=PASSWORD) as db, suppress(QuotaExceeded):
            for number in range(1000):
                db.put(f"/imports/orders/{number}", bytes(100_000))
        tab.open()  # reload, because the page has cached the healthy state
        tab.log_in("root", PASSWORD)
        expect(page.locator(".members td .marked.failing", has_text="%")).to_have_count(3)
        expect(page.locator(".findings code", has_text="kvorumctl del --prefix")).to_have_count(1)
        check_every_page(tab, "real-full")

        page.get_by_label("Pages").get_by_role("link", name="Traffic").click()
        page.get_by_role("link", name="Latest").click()
        expect(page.get_by_text("in the last few seconds")).to_be_visible()
        expect(tab.find_row("By user", "root")).to_be_visible()
        # A client stays in the latest rates for a minute.
        expect(tab.find_row("By user", "importer")).to_have_count(0, timeout=120_000)
        tab.open("#/traffic")  # reload, because the page has cached the earlier rows
        tab.log_in("root", PASSWORD)
        expect(tab.find_row("By user", "importer")).to_be_visible()
        page.goto("about:blank")  # stop polling before the members stop
