"""What works on every page: the keyboard, "Find or run", and the address."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from datetime import timedelta
from typing import TYPE_CHECKING

from playwright.sync_api import expect

from tests.e2e.ui.answers import TROUBLE, cluster

if TYPE_CHECKING:
    from tests.e2e.ui.browser import View

Opens = Callable[..., "View"]

NOTE_ANSWERS = """{
  const send = fetch;
  window.answers = [];
  window.fetch = (...request) => {
    const sent = send(...request);
    answers.push(sent.then((response) => response.clone().text()));
    return sent;
  };
}"""


def test_the_keyboard_goes_everywhere(view: Opens) -> None:
    shown = view()
    shown.give(cluster(odd=True), TROUBLE)
    page = shown.open()
    expect(shown.row("Members", "n1").get_by_role("link")).to_be_visible()
    page.keyboard.press("j")
    expect(shown.row("Members", "n1").get_by_role("link")).to_be_focused()
    page.keyboard.press("ArrowDown")
    page.keyboard.press("Enter")
    expect(page.get_by_role("heading", name="n2 compared to the others")).to_be_visible()
    page.keyboard.press("g")
    page.keyboard.press("t")
    expect(page).to_have_url(f"{shown.url}/ui/#/traffic")
    expect(page.get_by_placeholder("Add a filter")).to_be_visible()
    page.keyboard.press("/")
    page.keyboard.type("/app/config/")
    page.keyboard.press("Enter")
    expect(page).to_have_url(f"{shown.url}/ui/#/traffic?prefix=/app/config/")
    # Each step can be undone.
    page.go_back()
    page.go_back()
    expect(page.get_by_role("heading", name="n2 compared to the others")).to_be_visible()


def test_find_or_run(view: Opens, axe: str) -> None:
    shown = view()
    shown.give(cluster(odd=True), TROUBLE)
    page = shown.open()
    page.keyboard.press("Control+k")
    page.keyboard.type("/app/conf")
    expect(page.get_by_role("option", name="kvorumctl watch /app/conf --prefix")).to_be_visible()
    shown.keep("palette", axe)
    page.get_by_role("combobox").fill("even")
    page.keyboard.press("Enter")
    expect(page).to_have_url(f"{shown.url}/ui/#/events")
    page.keyboard.press("Control+k")
    page.keyboard.type("dark")
    page.keyboard.press("Enter")
    expect(page.locator("html")).to_have_attribute("data-theme", "dark")
    page.keyboard.press("?")
    expect(page.get_by_role("dialog", name="Keyboard shortcuts")).to_be_visible()
    page.keyboard.press("Escape")
    expect(page.get_by_role("dialog")).to_have_count(0)


def test_a_command_is_copied_whole(view: Opens) -> None:
    shown = view()
    shown.context.grant_permissions(["clipboard-read", "clipboard-write"])
    shown.give(cluster(odd=True), TROUBLE)
    page = shown.open()
    expect(page.get_by_role("button", name="kvorumctl member replace n2").first).to_be_visible()
    page.keyboard.press("c")
    expect(page.get_by_role("button", name="Copied")).to_be_visible()
    assert page.evaluate("navigator.clipboard.readText()") == "kvorumctl member replace n2"


def test_a_viewer_costs_a_request_a_second_and_sees_all_soon(view: Opens) -> None:
    shown = view()
    shown.give(cluster(odd=True), TROUBLE, goes_on=True)
    page = shown.page
    # Only the test moves the clock, and only when all is answered, however slow the machine is.
    page.clock.pause_at(TROUBLE + timedelta(minutes=1))
    page.add_init_script(NOTE_ANSWERS)
    page.goto(f"{shown.url}/ui/#/")
    page.wait_for_selector("main", state="attached")
    page.clock.run_for(200)  # a timer loads the overview
    page.wait_for_selector("main > *", state="attached")
    for _ in range(60):
        page.clock.run_for(1000)
        page.evaluate("Promise.all(answers).then(() => {})")
    asked = [url for url in shown.asked if "/v3/" in url]
    assert 20 < len(asked) <= 60 + 5  # the first ones are sent together
    # Whatever happens is on the page within 10 s.
    often = Counter(url.partition("/insight/")[2] for url in asked)
    assert {"diagnose", "events", "held", "space", "traffic"} == often.keys()
    assert min(often.values()) >= 6, often
