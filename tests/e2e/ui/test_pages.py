"""Each page of the dashboard, wide and narrow, light and dark. Pictures of them are kept, to be
laid beside the drawings."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING

import pytest

from tests.e2e.ui.answers import QUIET, TROUBLE, cluster

if TYPE_CHECKING:
    from tests.e2e.ui.browser import View

PAGES = {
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


STATES = {"quiet": QUIET, "trouble": TROUBLE}


@pytest.mark.parametrize("state", STATES)
def test_each_page(view: Callable[..., View], axe: str, state: str) -> None:
    odd = state == "trouble"
    shown = view(dark=odd)
    shown.give(cluster(odd=odd), STATES[state])
    for page, address in PAGES.items():
        shown.open(address)
        # In trouble there is all that is there on quiet days, and more.
        shown.keep(f"{page}-{state}", axe if odd else "")


def test_the_overview_needs_no_scrolling(view: Callable[..., View]) -> None:
    shown = view()
    answers = cluster(odd=True)
    answers["insight/diagnose"]["members"] *= 2
    shown.give(answers, TROUBLE)
    assert shown.open().evaluate("document.documentElement.scrollHeight") <= 900
