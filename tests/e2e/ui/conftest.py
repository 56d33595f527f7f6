"""What the tests of the dashboard share: the browser, a member that serves the page, and axe."""

from __future__ import annotations

from collections.abc import Callable, Generator, Iterator
from typing import TYPE_CHECKING, Any

import pytest

from kvorum.testing import Factory, Member
from tests.harness.need import need
from tools.ui.packages import NotHad, packages

if TYPE_CHECKING:
    from playwright.sync_api import Browser

    from tests.e2e.ui.browser import View

OPENED = pytest.StashKey[list["View"]]()
"""The pages of a test."""


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(
    item: pytest.Item, call: pytest.CallInfo[None]
) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    """Tell what was on the pages when a test has failed."""
    report = yield
    if report.failed and call.when == "call":
        for view in item.stash.get(OPENED, []):
            report.sections.append((view.page.url, view.told()))
    return report


@pytest.fixture(scope="module")
def browser() -> Iterator[Browser]:
    """One for a module. While it is there, no other test could have an event loop of its own."""
    pytest.importorskip("playwright", reason="no Playwright: make setup")
    from tests.e2e.ui.browser import PROGRAM, chromium

    need(PROGRAM is not None, "no chromium: apt-get install chromium-headless-shell")
    with chromium() as found:
        yield found


@pytest.fixture(scope="module")
def host(kvorum_factory: Factory) -> Iterator[Member]:
    """A member for pages that get made-up answers."""
    with kvorum_factory.member(initial_cluster_token="prod") as member:
        yield member


@pytest.fixture
def alone(kvorum_factory: Factory) -> Iterator[Member]:
    """A member of the test's own."""
    with kvorum_factory.member() as member:
        yield member


@pytest.fixture(scope="session")
def axe() -> str:
    """The script that looks for what shuts people out."""
    try:
        return (packages() / "axe-core" / "axe.min.js").read_text()
    except NotHad as why:
        need(False, f"no axe: {why}")
        raise


@pytest.fixture
def view(
    browser: Browser, host: Member, request: pytest.FixtureRequest
) -> Iterator[Callable[..., View]]:
    """Opens pages. At the end of the test no one may have had anything to complain of."""
    from tests.e2e.ui.browser import View

    opened = request.node.stash[OPENED] = []

    def make(url: str = host.url, **how: Any) -> View:
        opened.append(View(browser, url, **how))
        return opened[-1]

    yield make
    complaints = [each.complaints for each in opened]
    for each in opened:
        each.close()
    assert not any(complaints), complaints
