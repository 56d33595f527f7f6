"""Test the Space page, and follow its advice."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING

from playwright.sync_api import expect

from harness.dashboard.browser import MOBILE_WIDTH
from kvorum import Client, QuotaExceeded
from kvorum.testing import Factory
from tests.e2e.ui.fake_responses import SPACE_RESPONSE, make_cluster_responses
from tests.e2e.ui.user_shell import UserShell

if TYPE_CHECKING:
    from harness.dashboard.browser import DashboardTab

TabFactory = Callable[..., "DashboardTab"]


def test_advice_on_a_phone_ends_refusal_of_writes(
    open_tab: TabFactory, kvorum_factory: Factory, tmp_path: Path
) -> None:
    with kvorum_factory.member(quota_backend_bytes=4 << 20) as member:
        db, shell = Client(member.endpoint), UserShell(tmp_path)
        del shell.env["KVORUM_DIR"]
        shell.env["ETCDCTL_ENDPOINTS"] = member.url
        with suppress(QuotaExceeded):
            for _ in range(1000):
                db.put("/logs/a", "x" * 50_000)
        tab = open_tab(member.url)
        tab.resize(MOBILE_WIDTH)
        page = tab.open("#/space")
        expect(page.get_by_role("listitem").filter(has_text="Delete all history")).to_be_visible()
        step = page.get_by_role("listitem").filter(has_text="Writes are refused")
        for name in ("compaction", "defrag", "alarm disarm"):
            expect(step.locator(".command code")).to_contain_text(name)
            expect(page.get_by_role("heading", name="free space again")).to_have_count(0)
            shell.run(step.locator(".command code").inner_text())
            page.reload()
        db.put("/logs/a", "")


def test_page_shows_usage_without_quota_or_prefixes(open_tab: TabFactory) -> None:
    tab = open_tab()
    space = {name: SPACE_RESPONSE[name] for name in ("size", "live", "history", "free", "counted")}
    tab.mock_responses(make_cluster_responses(degraded=False) | {"insight/space": space})
    page = tab.open("#/space")
    expect(tab.find_row("What fills the database", "Live keys")).to_contain_text("1.5")
    expect(page.get_by_text("Only users with the role root can see the prefixes")).to_be_visible()
