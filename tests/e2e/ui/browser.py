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

from tests.e2e.ui.answers import QUIET, Json
from tests.harness.project import ROOT

PROGRAM: Final = shutil.which("chromium-headless-shell")
"""Chromium without a window: a page takes half the work."""
PICTURES: Final = ROOT / "build" / "ui"
"""Where the screenshots of a run are kept."""
WIDE: Final = 1400
NARROW: Final = 390
HEIGHT: Final = 900
DARK_FIRST: Final = ("dark", "light")
PATIENCE: Final = 60_000
"""Milliseconds for whatever is expected: others use the machine, too."""

Answers = dict[str, Json | Callable[[Json], Json] | tuple[int, str]]
"""By method: a message, a function that makes it of the request, or code and text of an error."""


@contextmanager
def chromium() -> Iterator[Browser]:
    assert PROGRAM is not None
    expect.set_options(timeout=PATIENCE)
    with sync_playwright() as playwright:
        browser = playwright.chromium.launch(executable_path=PROGRAM)
        yield browser
        browser.close()


class View:
    """A page of the dashboard of the member at ``url``. Whatever the browser complains of is in
    ``complaints``, and what was asked in ``asked``."""

    def __init__(
        self, browser: Browser, url: str, *, width: int = 1400, dark: bool = False
    ) -> None:
        self.url = url
        self.complaints: list[str] = []
        self.asked: list[str] = []
        self._colours = DARK_FIRST if dark else DARK_FIRST[::-1]
        self.context = browser.new_context(
            viewport={"width": WIDE, "height": HEIGHT}, color_scheme=self._colours[0]
        )
        self.context.set_default_timeout(PATIENCE)
        self.page: Page = self.context.new_page()
        self.page.on("pageerror", lambda error: self.complaints.append(str(error)))
        self.page.on("console", self._note)
        self.page.on("request", lambda request: self.asked.append(request.url))

    def _note(self, message: Any) -> None:
        # An answer that is an error is one of the page's business.
        if message.type == "error" and "Failed to load resource" not in message.text:
            self.complaints.append(message.text)

    def give(self, answers: Answers, now: datetime = QUIET, *, goes_on: bool = False) -> None:
        """Have the page get these answers instead of the member's, at this time. That stands still
        unless it ``goes_on``, in which case ``page.clock.run_for`` can hurry it."""
        headers = {"Date": format_datetime(now, usegmt=True), "Content-Type": "application/json"}

        def answer(route: Route) -> None:
            method = route.request.url.partition("/v3/")[2]
            given = answers.get(method, (5, "Not Found"))
            if callable(given):
                given = given(json.loads(route.request.post_data or "{}"))
            if isinstance(given, tuple):
                code, message = given
                error = json.dumps({"code": code, "message": message})
                route.fulfill(status=400, headers=headers, body=error)
            else:
                route.fulfill(headers=headers, body=json.dumps(given))

        if goes_on:
            self.page.clock.install(time=now)
        else:
            self.page.clock.set_fixed_time(now)
        self.page.route("**/v3/**", answer)

    def row(self, table: str, name: str) -> Locator:
        """The row of a table in which something stands."""
        found = self.page.get_by_role("table", name=table, exact=True)
        return found.get_by_role("row").filter(has_text=name)

    def fall_silent(self) -> None:
        """From now on nobody answers."""
        self.page.route("**/v3/**", lambda route: route.abort())

    def open(self, where: str = "#/") -> Page:
        """Load a view, and wait until it has come to rest."""
        if self.page.url != "about:blank":  # else only the end of the address might change
            self.page.goto("about:blank")
        self.page.goto(f"{self.url}/ui/{where}")
        # The page's own script comes last, and a busy machine may pause before it.
        self.page.wait_for_selector("main > *", state="attached")
        self.page.wait_for_load_state("networkidle")
        self.page.evaluate("document.fonts.ready.then(() => new Promise(requestAnimationFrame))")
        return self.page

    def faults(self, axe: str) -> list[str]:
        """What axe finds wrong for those who do not see, or use no mouse."""
        if not self.page.evaluate("'axe' in window"):
            self.page.evaluate(axe)
        found = self.page.evaluate("axe.run(document, { resultTypes: ['violations'] })")
        return [
            f"{fault['id']}: {node['target']} {node['failureSummary']}"
            for fault in found["violations"]
            for node in fault["nodes"]
        ]

    def keep(self, name: str, axe: str = "") -> None:
        """Take pictures of the whole page: wide as it is, and narrow in the other colours. In both
        nothing stands out to the side, and ``axe`` finds nothing."""
        PICTURES.mkdir(parents=True, exist_ok=True)
        for width, colours in ((NARROW, self._colours[::-1]), (WIDE, self._colours)):
            self.page.set_viewport_size({"width": width, "height": HEIGHT})
            self.page.emulate_media(color_scheme=colours[0])
            self.page.evaluate("new Promise(requestAnimationFrame)")
            self.page.screenshot(path=PICTURES / f"{name}-{width}.png", full_page=True)
            found = self.page.evaluate("document.documentElement.scrollWidth")
            assert found <= width, name
            faults = self.faults(axe) if axe else []
            assert faults == [], (name, width)

    def told(self) -> str:
        """The text on the page, and what it has asked for last."""
        try:
            text = self.page.locator("body").inner_text(timeout=5000)
        except Error as error:  # such as a page that has crashed
            text = str(error)
        return "\n".join([text, *self.asked[-20:]])

    def close(self) -> None:
        self.context.close()
