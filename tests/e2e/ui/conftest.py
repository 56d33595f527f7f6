"""Fixtures for the dashboard tests. They provide the browser, the members that serve the dashboard,
and the axe accessibility checker."""

from __future__ import annotations

from collections.abc import Callable, Generator, Iterator
from typing import TYPE_CHECKING, Any

import pytest

from harness.prerequisites import require_prerequisite
from kvorum.testing import Factory, Member
from scripts.ui.npm_packages import NpmInstallError, install_npm_packages

if TYPE_CHECKING:
    from playwright.sync_api import Browser

    from harness.dashboard.browser import DashboardTab

OPEN_TABS_KEY = pytest.StashKey[list["DashboardTab"]]()
"""Stash key for the tabs that a test has opened."""


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(
    item: pytest.Item, call: pytest.CallInfo[None]
) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    """Add the contents of the open tabs to the report of a failed test."""
    report = yield
    if report.failed and call.when == "call":
        for tab in item.stash.get(OPEN_TABS_KEY, []):
            report.sections.append((tab.page.url, tab.dump_state()))
    return report


@pytest.fixture(scope="module")
def browser() -> Iterator[Browser]:
    """A Chromium instance. It is closed after each module, because other tests cannot run an event
    loop while Playwright is active."""
    pytest.importorskip("playwright", reason="Playwright is missing: run `make setup`")
    from harness.dashboard.browser import CHROMIUM_PATH, launch_chromium

    require_prerequisite(
        CHROMIUM_PATH is not None, "Chromium is missing: apt-get install chromium-headless-shell"
    )
    with launch_chromium() as instance:
        yield instance


@pytest.fixture(scope="module")
def shared_member(kvorum_factory: Factory) -> Iterator[Member]:
    """A shared member for tests that use fake API responses. It only has to serve the dashboard's
    static files."""
    with kvorum_factory.member(initial_cluster_token="prod") as member:
        yield member


@pytest.fixture
def fresh_member(kvorum_factory: Factory) -> Iterator[Member]:
    """A new member for a single test."""
    with kvorum_factory.member() as member:
        yield member


@pytest.fixture(scope="session")
def axe() -> str:
    """The source code of axe, the accessibility checker."""
    try:
        return (install_npm_packages() / "axe-core" / "axe.min.js").read_text()
    except NpmInstallError as error:
        require_prerequisite(False, f"axe is unavailable: {error}")
        raise


@pytest.fixture
def open_tab(
    browser: Browser, shared_member: Member, request: pytest.FixtureRequest
) -> Iterator[Callable[..., DashboardTab]]:
    """A function that opens a dashboard tab. The test fails if any tab reports a browser error."""
    from harness.dashboard.browser import DashboardTab

    tabs = request.node.stash[OPEN_TABS_KEY] = []

    def create_tab(url: str = shared_member.url, **options: Any) -> DashboardTab:
        tabs.append(DashboardTab(browser, url, **options))
        return tabs[-1]

    yield create_tab
    errors = [tab.errors for tab in tabs]
    for tab in tabs:
        tab.close()
    assert not any(errors), errors
