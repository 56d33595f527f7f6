"""A Chromium for the tests of the dashboard, and pages in it with answers that were made up."""

from __future__ import annotations

import json
import shutil
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from datetime import datetime
from email.utils import format_datetime
from typing import Any, Final

from playwright.sync_api import Browser, Error, Locator, Page, Route, expect, sync_playwright

from tests.e2e.ui.answers import HEALTHY_TIME, Json
from tests.harness.project import ROOT

CHROMIUM_PATH: Final = shutil.which("chromium-headless-shell")
"""Chromium without a window: a page takes half the work."""
SCREENSHOT_DIR: Final = ROOT / "build" / "ui"
"""Where the screenshots of a run are kept."""
DESKTOP_WIDTH: Final = 1400
MOBILE_WIDTH: Final = 390
VIEWPORT_HEIGHT: Final = 900
DARK_FIRST: Final = ("dark", "light")
TIMEOUT_MS: Final = 60_000
"""Milliseconds for whatever is expected: others use the machine, too."""

FakeResponses = dict[str, Json | Callable[[Json], Json] | tuple[int, str]]
"""By method: a message, a function that makes it of the request, or code and text of an error."""


@contextmanager
def launch_chromium() -> Iterator[Browser]:
    assert CHROMIUM_PATH is not None
    expect.set_options(timeout=TIMEOUT_MS)
    with sync_playwright() as playwright:
        browser = playwright.chromium.launch(executable_path=CHROMIUM_PATH)
        yield browser
        browser.close()


class DashboardTab:
    """A page of the dashboard of the member at ``url``. Whatever the browser complains of is in
    ``errors``, and what was asked in ``requested_urls``."""

    def __init__(
        self, browser: Browser, url: str, *, width: int = 1400, dark: bool = False
    ) -> None:
        self.url = url
        self.errors: list[str] = []
        self.requested_urls: list[str] = []
        self._color_schemes = DARK_FIRST if dark else DARK_FIRST[::-1]
        self.context = browser.new_context(
            viewport={"width": DESKTOP_WIDTH, "height": VIEWPORT_HEIGHT},
            color_scheme=self._color_schemes[0],
        )
        self.context.set_default_timeout(TIMEOUT_MS)
        self.page: Page = self.context.new_page()
        self.page.on("pageerror", lambda error: self.errors.append(str(error)))
        self.page.on("console", self._on_console_message)
        self.page.on("request", lambda request: self.requested_urls.append(request.url))

    def _on_console_message(self, message: Any) -> None:
        # An answer that is an error is one of the page's business.
        if message.type == "error" and "Failed to load resource" not in message.text:
            self.errors.append(message.text)

    def mock_responses(
        self, responses: FakeResponses, now: datetime = HEALTHY_TIME, *, clock_runs: bool = False
    ) -> None:
        """Have the page get these answers instead of the member's, at this time. That stands still
        unless it ``clock_runs``, in which case ``page.clock.run_for`` can hurry it."""
        headers = {"Date": format_datetime(now, usegmt=True), "Content-Type": "application/json"}

        def handle_route(route: Route) -> None:
            method = route.request.url.partition("/v3/")[2]
            response = responses.get(method, (5, "Not Found"))
            if callable(response):
                response = response(json.loads(route.request.post_data or "{}"))
            if isinstance(response, tuple):
                code, message = response
                error = json.dumps({"code": code, "message": message})
                route.fulfill(status=400, headers=headers, body=error)
            else:
                route.fulfill(headers=headers, body=json.dumps(response))

        if clock_runs:
            self.page.clock.install(time=now)
        else:
            self.page.clock.set_fixed_time(now)
        self.page.route("**/v3/**", handle_route)

    def find_row(self, table: str, name: str) -> Locator:
        """The row of a table in which something stands."""
        locator = self.page.get_by_role("table", name=table, exact=True)
        return locator.get_by_role("row").filter(has_text=name)

    def abort_api_requests(self) -> None:
        """From now on nobody answers."""
        self.page.route("**/v3/**", lambda route: route.abort())

    def open(self, fragment: str = "#/") -> Page:
        """Load a view, and wait until it has come to rest."""
        if self.page.url != "about:blank":  # else only the end of the address might change
            self.page.goto("about:blank")
        self.page.goto(f"{self.url}/ui/{fragment}")
        # The page's own script comes last, and a busy machine may pause before it.
        self.page.wait_for_selector("main > *", state="attached")
        self.page.wait_for_load_state("networkidle")
        self.page.evaluate("document.fonts.ready.then(() => new Promise(requestAnimationFrame))")
        return self.page

    def find_accessibility_violations(self, axe: str) -> list[str]:
        """What axe finds wrong for those who do not see, or use no mouse."""
        if not self.page.evaluate("'axe' in window"):
            self.page.evaluate(axe)
        results = self.page.evaluate("axe.run(document, { resultTypes: ['violations'] })")
        return [
            f"{violation['id']}: {node['target']} {node['failureSummary']}"
            for violation in results["violations"]
            for node in violation["nodes"]
        ]

    def screenshot_and_check(self, name: str, axe: str = "") -> None:
        """Take pictures of the whole page: wide as it is, and narrow in the other colours. In both
        nothing stands out to the side, and ``axe`` finds nothing."""
        SCREENSHOT_DIR.mkdir(parents=True, exist_ok=True)
        for width, schemes in (
            (MOBILE_WIDTH, self._color_schemes[::-1]),
            (DESKTOP_WIDTH, self._color_schemes),
        ):
            self.page.set_viewport_size({"width": width, "height": VIEWPORT_HEIGHT})
            self.page.emulate_media(color_scheme=schemes[0])
            self.page.evaluate("new Promise(requestAnimationFrame)")
            self.page.screenshot(path=SCREENSHOT_DIR / f"{name}-{width}.png", full_page=True)
            scroll_width = self.page.evaluate("document.documentElement.scrollWidth")
            assert scroll_width <= width, name
            violations = self.find_accessibility_violations(axe) if axe else []
            assert violations == [], (name, width)

    def dump_state(self) -> str:
        """The text on the page, and what it has asked for last."""
        try:
            text = self.page.locator("body").inner_text(timeout=5000)
        except Error as error:  # such as a page that has crashed
            text = str(error)
        return "\n".join([text, *self.requested_urls[-20:]])

    def close(self) -> None:
        self.context.close()
