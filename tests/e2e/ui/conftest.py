"""What the tests of the dashboard share: the browser, a member that serves the page, and axe."""

from __future__ import annotations

from collections.abc import Callable, Generator, Iterator
from typing import TYPE_CHECKING, Any

import pytest

from kvorum.testing import Factory, Member
from tests.harness.need import require_prerequisite
from tools.ui.packages import NpmInstallError, install_npm_packages

if TYPE_CHECKING:
    from playwright.sync_api import Browser

    from tests.e2e.ui.browser import DashboardTab

OPEN_TABS_KEY = pytest.StashKey[list["View"]]()
"""The pages of a test."""


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(
    item: pytest.Item, call: pytest.CallInfo[None]
) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    """Tell what was on the pages when a test has failed."""
    report = yield
    if report.failed and call.when == "call":
        for tab in item.stash.get(OPEN_TABS_KEY, []):
            report.sections.append((tab.page.url, tab.dump_state()))
    return report


@pytest.fixture(scope="module")
def browser() -> Iterator[Browser]:
    """One for a module. While it is there, no other test could have an event loop of its own."""
    pytest.importorskip("playwright", reason="no Playwright: make setup")
    from tests.e2e.ui.browser import CHROMIUM_PATH, launch_chromium

    require_prerequisite(
        CHROMIUM_PATH is not None, "no chromium: apt-get install chromium-headless-shell"
    )
    with launch_chromium() as instance:
        yield instance


@pytest.fixture(scope="module")
def shared_member(kvorum_factory: Factory) -> Iterator[Member]:
    """A member for pages that get made-up answers."""
    with kvorum_factory.member(initial_cluster_token="prod") as member:
        yield member


@pytest.fixture
def fresh_member(kvorum_factory: Factory) -> Iterator[Member]:
    """A member of the test's own."""
    with kvorum_factory.member() as member:
        yield member


@pytest.fixture(scope="session")
def axe() -> str:
    """The script that looks for what shuts people out."""
    try:
        return (install_npm_packages() / "axe-core" / "axe.min.js").read_text()
    except NpmInstallError as error:
        require_prerequisite(False, f"no axe: {error}")
        raise


@pytest.fixture
def open_tab(
    browser: Browser, shared_member: Member, request: pytest.FixtureRequest
) -> Iterator[Callable[..., DashboardTab]]:
    """Opens pages. At the end of the test no one may have had anything to complain of."""
    from tests.e2e.ui.browser import DashboardTab

    tabs = request.node.stash[OPEN_TABS_KEY] = []

    def create_tab(url: str = shared_member.url, **options: Any) -> DashboardTab:
        tabs.append(DashboardTab(browser, url, **options))
        return tabs[-1]

    yield create_tab
    errors = [tab.errors for tab in tabs]
    for tab in tabs:
        tab.close()
    assert not any(errors), errors
