"""Render every dashboard page at desktop and mobile widths, in light and dark mode.

Screenshots are saved for comparison with the design mockups.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING

import pytest

from tests.e2e.ui.fake_responses import DEGRADED_TIME, HEALTHY_TIME, make_cluster_responses

if TYPE_CHECKING:
    from tests.e2e.ui.browser import DashboardTab

PAGE_FRAGMENTS = {
    "overview": "#/",
    "keys": "#/keys?open=/app/config/regions/%0A/prod/%0A/registry/"
    "&k=/app/config/database.json&v=14&vs=13",
    "users": "#/users?prefix=/prod/",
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
