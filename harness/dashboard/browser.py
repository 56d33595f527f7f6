"""Drive the dashboard in headless Chromium, optionally with fake API responses."""

from __future__ import annotations

import json
import os
import shutil
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import datetime
from email.utils import format_datetime
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, Final

from playwright.sync_api import Browser, Error, Locator, Page, Route, expect, sync_playwright

from harness.dashboard.fake_api import HEALTHY_TIME, FakeResponses
from harness.preload_library import build_preload_library
from harness.user_project import ROOT

CHROMIUM_PATH: Final = shutil.which("chromium-headless-shell")
"""The path to Chromium's headless shell. Loading a page in it is half as expensive as in the full
browser."""
SCREENSHOT_DIR: Final = ROOT / "build" / "ui"
"""The directory in which screenshots are saved."""
DESKTOP_WIDTH: Final = 1400
MOBILE_WIDTH: Final = 390
CHECKED_WIDTHS: Final = (360, 390, 700, 768, 900, 1024, 1200, 1280, 1300, 1400, 1920)
"""Common screens, and the narrowest width of each layout in the style sheets."""
VIEWPORT_HEIGHT: Final = 900
DARK_FIRST: Final = ("dark", "light")
TIMEOUT_MS: Final = 60_000
"""Timeout for all Playwright waits. It is generous, because the machine may be busy."""


@contextmanager
def launch_chromium() -> Iterator[Browser]:
    assert CHROMIUM_PATH is not None
    expect.set_options(timeout=TIMEOUT_MS)
    with sync_playwright() as playwright, TemporaryDirectory() as directory:
        # Other tests create network interfaces. Each time, Chromium would abort its pending
        # requests with ERR_NETWORK_CHANGED, even those to localhost.
        shim = build_preload_library(Path(__file__).with_name("no_netlink_shim.c"), Path(directory))
        browser = playwright.chromium.launch(
            executable_path=CHROMIUM_PATH, env={**os.environ, "LD_PRELOAD": str(shim)}
        )
        yield browser
        browser.close()


class DashboardTab:
    """A browser tab for the dashboard of the member at ``url``. It records script and console
    errors in ``errors``, and requests in ``requested_urls``."""

    def __init__(self, browser: Browser, url: str, *, dark: bool = False) -> None:
        self.url = url
        self.errors: list[str] = []
        self.requested_urls: list[str] = []
        self._color_schemes = DARK_FIRST if dark else DARK_FIRST[::-1]
        self.context = browser.new_context(
            viewport={"width": DESKTOP_WIDTH, "height": VIEWPORT_HEIGHT},
            color_scheme=self._color_schemes[0],
        )
        self.context.set_default_timeout(TIMEOUT_MS)
        self.context.add_init_script(path=Path(__file__).with_name("clipped_text.js"))
        self.page: Page = self.context.new_page()
        self.page.on("pageerror", lambda error: self.errors.append(str(error)))
        self.page.on("console", self._on_console_message)
        self.page.on("request", lambda request: self.requested_urls.append(request.url))

    def _on_console_message(self, message: Any) -> None:
        # Ignore failed requests, which the page is expected to handle.
        if message.type == "error" and "Failed to load resource" not in message.text:
            self.errors.append(message.text)

    def mock_responses(
        self, responses: FakeResponses, now: datetime = HEALTHY_TIME, *, clock_runs: bool = False
    ) -> None:
        """Serve fake API responses, and set the page's clock to ``now``.

        The clock is frozen unless ``clock_runs`` is set, in which case ``page.clock.run_for`` can
        fast-forward it.
        """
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
        """Return the table row that contains the text ``name``."""
        locator = self.page.get_by_role("table", name=table, exact=True)
        return locator.get_by_role("row").filter(has_text=name)

    def abort_api_requests(self) -> None:
        """Make all further API requests fail, as if the member were down."""
        self.page.route("**/v3/**", lambda route: route.abort())

    def open(self, fragment: str = "#/") -> Page:
        """Load a dashboard page, and wait until it has finished rendering."""
        # Navigate away first, because changing only the URL fragment would not reload the page.
        if self.page.url != "about:blank":
            self.page.goto("about:blank")
        self.page.goto(f"{self.url}/ui/{fragment}")
        # Wait for the page's script to render something. On a busy machine, the network can go idle
        # before that script has loaded.
        self.page.wait_for_selector("main > *", state="attached")
        self.page.wait_for_load_state("networkidle")
        self.page.evaluate("document.fonts.ready.then(() => new Promise(requestAnimationFrame))")
        return self.page

    def log_in(self, user: str, password: str) -> None:
        self.page.get_by_label("User").fill(user)
        self.page.get_by_label("Password").fill(password)
        self.page.get_by_role("button", name="Log in").click()

    def resize(self, width: int) -> None:
        self.page.set_viewport_size({"width": width, "height": VIEWPORT_HEIGHT})
        # Charts adapt at the end of the first frame.
        self.page.evaluate(
            "new Promise(requestAnimationFrame).then(() => new Promise(requestAnimationFrame))"
        )

    def find_clipped_text(self) -> dict[str, list[int]]:
        """Return each text that is cut off or leaves its box, and the widths at which it does."""
        clipped: dict[str, list[int]] = {}
        for width in CHECKED_WIDTHS:
            self.resize(width)
            for text in self.page.evaluate("findClippedText()"):
                clipped.setdefault(text, []).append(width)
        return clipped

    def find_accessibility_violations(self, axe: str) -> list[str]:
        """Run axe, and return the accessibility violations that it finds."""
        if not self.page.evaluate("'axe' in window"):
            self.page.evaluate(axe)
        results = self.page.evaluate("axe.run(document, { resultTypes: ['violations'] })")
        return [
            f"{violation['id']}: {node['target']} {node['failureSummary']}"
            for violation in results["violations"]
            for node in violation["nodes"]
        ]

    def screenshot_and_check(self, name: str, axe: str = "") -> None:
        """Take two full-page screenshots: one at desktop width, and one at mobile width in the
        opposite color scheme.

        Assert that neither layout overflows horizontally, and that no text is clipped at any width.
        If ``axe`` is provided, also assert that there are no accessibility violations.
        """
        SCREENSHOT_DIR.mkdir(parents=True, exist_ok=True)
        clipped = self.find_clipped_text()
        for width, schemes in (
            (MOBILE_WIDTH, self._color_schemes[::-1]),
            (DESKTOP_WIDTH, self._color_schemes),
        ):
            self.page.emulate_media(color_scheme=schemes[0])
            self.resize(width)
            self.page.screenshot(path=SCREENSHOT_DIR / f"{name}-{width}.png", full_page=True)
            scroll_width = self.page.evaluate("document.documentElement.scrollWidth")
            assert scroll_width <= width, name
            violations = self.find_accessibility_violations(axe) if axe else []
            assert violations == [], (name, width)
        assert not clipped, f"{name}: {clipped}"

    def dump_state(self) -> str:
        """Return the page's text and its most recent requests, for failure reports."""
        try:
            text = self.page.locator("body").inner_text(timeout=5000)
        except Error as error:  # for example, the page has crashed
            text = str(error)
        return "\n".join([text, *self.requested_urls[-20:]])

    def close(self) -> None:
        self.context.close()
