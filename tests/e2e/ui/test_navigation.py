"""Test the features common to all pages: keyboard navigation, the command palette, URLs and
polling."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Callable
from datetime import timedelta
from typing import TYPE_CHECKING

from playwright.sync_api import expect

from tests.e2e.ui.fake_responses import DEGRADED_TIME, make_cluster_responses

if TYPE_CHECKING:
    from harness.dashboard.browser import DashboardTab

TabFactory = Callable[..., "DashboardTab"]

RECORD_RESPONSES_SCRIPT = """{
  const send = fetch;
  window.responses = [];
  window.fetch = (...request) => {
    const sent = send(...request);
    responses.push(sent.then((response) => response.clone().text()));
    return sent;
  };
}"""


def test_keyboard_navigates_between_pages(open_tab: TabFactory) -> None:
    tab = open_tab()
    tab.mock_responses(make_cluster_responses(degraded=True), DEGRADED_TIME)
    page = tab.open()
    expect(tab.find_row("Members", "n1").get_by_role("link")).to_be_visible()
    page.keyboard.press("j")
    expect(tab.find_row("Members", "n1").get_by_role("link")).to_be_focused()
    page.keyboard.press("ArrowDown")
    page.keyboard.press("Enter")
    expect(page.get_by_role("heading", name="n2 compared to the others")).to_be_visible()
    page.keyboard.press("g")
    page.keyboard.press("t")
    expect(page).to_have_url(f"{tab.url}/ui/#/traffic")
    expect(page.get_by_placeholder("Add a filter")).to_be_visible()
    page.keyboard.press("/")
    page.keyboard.type("/app/config/")
    page.keyboard.press("Enter")
    expect(page).to_have_url(f"{tab.url}/ui/#/traffic?prefix=/app/config/")
    # The back button undoes each step.
    page.go_back()
    page.go_back()
    expect(page.get_by_role("heading", name="n2 compared to the others")).to_be_visible()


def test_command_palette_finds_pages_and_runs_actions(open_tab: TabFactory, axe: str) -> None:
    tab = open_tab()
    tab.mock_responses(make_cluster_responses(degraded=True), DEGRADED_TIME)
    page = tab.open()
    page.keyboard.press("Control+k")
    page.keyboard.type("/app/conf")
    expect(page.get_by_role("option", name="kvorumctl watch /app/conf --prefix")).to_be_visible()
    tab.screenshot_and_check("palette", axe)
    page.get_by_role("combobox").fill("even")
    page.keyboard.press("Enter")
    expect(page).to_have_url(f"{tab.url}/ui/#/events")
    page.keyboard.press("Control+k")
    page.keyboard.type("dark")
    page.keyboard.press("Enter")
    expect(page.locator("html")).to_have_attribute("data-theme", "dark")
    page.keyboard.press("?")
    expect(page.get_by_role("dialog", name="Keyboard shortcuts")).to_be_visible()
    page.keyboard.press("Escape")
    expect(page.get_by_role("dialog")).to_have_count(0)


def test_shortcut_copies_full_command(open_tab: TabFactory) -> None:
    tab = open_tab()
    tab.context.grant_permissions(["clipboard-read", "clipboard-write"])
    tab.mock_responses(make_cluster_responses(degraded=True), DEGRADED_TIME)
    page = tab.open()
    expect(page.get_by_role("button", name="kvorumctl member replace n2").first).to_be_visible()
    page.keyboard.press("c")
    expect(page.get_by_role("button", name="Copied")).to_be_visible()
    copied = page.evaluate("navigator.clipboard.readText()")
    assert re.fullmatch(r"ETCDCTL_ENDPOINTS=\S+ kvorumctl member replace n2", copied)


def test_overview_stays_current_with_one_request_per_second(open_tab: TabFactory) -> None:
    tab = open_tab()
    tab.mock_responses(make_cluster_responses(degraded=True), DEGRADED_TIME, clock_runs=True)
    page = tab.page
    # Advance the clock manually, after all responses have arrived, so that the result does not
    # depend on the machine's speed.
    page.clock.pause_at(DEGRADED_TIME + timedelta(minutes=1))
    page.add_init_script(RECORD_RESPONSES_SCRIPT)
    page.goto(f"{tab.url}/ui/#/")
    page.wait_for_selector("main", state="attached")
    page.clock.run_for(200)  # Fire the timer that loads the overview.
    page.wait_for_selector("main > *", state="attached")
    for _ in range(60):
        page.clock.run_for(1000)
        page.evaluate("Promise.all(responses).then(() => {})")
    api_urls = [url for url in tab.requested_urls if "/v3/" in url]
    # Allow one request per second, plus the five that are sent when the page loads.
    assert 20 < len(api_urls) <= 60 + 5
    # Each endpoint is polled at least every 10 s.
    counts = Counter(url.partition("/insight/")[2] for url in api_urls)
    assert {"diagnose", "events", "held", "space", "traffic"} == counts.keys()
    assert min(counts.values()) >= 6, counts
