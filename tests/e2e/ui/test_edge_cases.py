"""Test the dashboard in unusual states: while it is loading, when a member is unreachable, when
quorum is lost, when the cluster is empty or huge, and when the user lacks permissions."""

from __future__ import annotations

from collections.abc import Callable
from datetime import timedelta
from typing import TYPE_CHECKING, Any

import pytest
from playwright.sync_api import Route, expect

from harness.grpc_client import ROLE_ADD, GrpcClient
from kvorum._common.reserved_names import AUTOPILOT_PAUSED_ROLE
from kvorum.testing import Factory
from tests.e2e.ui.fake_responses import (
    DEGRADED_TIME,
    HEALTHY_TIME,
    Json,
    label_facts,
    make_cluster_responses,
    make_event,
    make_fact,
    make_members_response,
    to_epoch_ms,
)

if TYPE_CHECKING:
    from harness.dashboard.browser import DashboardTab

TabFactory = Callable[..., "DashboardTab"]

NO_QUORUM_DIAGNOSIS: Json = {
    "facts": label_facts(
        make_fact("Writes are refused", "1 of 3 members up, 2 needed", "FAILING"),
        make_fact("Majority lost", "n2 and n3 are not responding", "FAILING"),
        make_fact("Database full in 38 days", "62% of 8 GiB used"),
    ),
    "findings": [
        {
            "rule": "no-quorum",
            "severity": "FAILING",
            "fault": "The cluster has lost its majority, so writes are refused.",
            "figures": "Start n2 or n3 again. Writes then resume within seconds.",
            "since": "1797762660000",
            "command": "systemctl start kvorum",
            "on": "n2",
            "member": "n2",
            "column": "state",
        }
    ],
}


def make_no_quorum_responses() -> dict[str, Any]:
    """Return the responses for a cluster in which only n1 is reachable."""
    responses = make_cluster_responses(degraded=True)
    unreachable = [
        {"id": "2", "name": "n2", "silence": "connection refused", "last_heard": "1797762667000"},
        {"id": "3", "name": "n3", "silence": "no route to 10.0.0.3"},
    ]
    survivors = make_members_response(DEGRADED_TIME, degraded=False)["members"][:1]
    return responses | {
        "insight/diagnose": NO_QUORUM_DIAGNOSIS | {"members": survivors + unreachable}
    }


def test_overview_reports_lost_quorum(open_tab: TabFactory, axe: str) -> None:
    tab = open_tab(dark=True)
    tab.mock_responses(make_no_quorum_responses(), DEGRADED_TIME)
    page = tab.open()
    expect(page.get_by_role("heading", level=1)).to_have_text("Writes are refused")
    expect(tab.find_row("Members", "n2")).to_contain_text("Connection refused, last seen 10:31:07")
    tab.screenshot_and_check("state-no-quorum", axe)


def test_overview_keeps_last_data_while_member_is_unreachable(
    open_tab: TabFactory, axe: str
) -> None:
    tab = open_tab()
    tab.mock_responses(make_cluster_responses(degraded=False), clock_runs=True)
    page = tab.open()
    expect(page.get_by_role("heading", level=1)).to_have_text("Writes work")
    tab.abort_api_requests()
    page.clock.run_for(20_000)
    heading = page.get_by_role("heading", level=1)
    expect(heading).to_contain_text("is not responding")
    # The most recently loaded data stays visible, along with links to the other members.
    expect(tab.find_row("Members", "n1")).to_contain_text("5 ms")
    expect(page.get_by_role("link", name="Open n2")).to_have_attribute(
        "href", "https://10.0.0.2:2379/ui/#/"
    )
    tab.screenshot_and_check("state-silent", axe)
    tab.mock_responses(make_cluster_responses(degraded=False), clock_runs=True)
    page.clock.run_for(20_000)
    expect(heading).to_have_text("Writes work")


def test_layout_is_rendered_while_loading(open_tab: TabFactory, axe: str) -> None:
    tab = open_tab()
    pending: list[Route] = []
    tab.page.route("**/v3/**", pending.append)
    tab.page.goto(f"{tab.url}/ui/")
    expect(tab.page.get_by_text("Log sync p99")).to_be_visible()
    tab.screenshot_and_check("state-loading", axe)
    for route in pending:
        route.abort()


@pytest.mark.parametrize("module", ["components.js", "pages/overview.js"])
def test_failed_module_load_is_retried(open_tab: TabFactory, module: str) -> None:
    """If a JavaScript module fails to load, the dashboard must try again. Otherwise, the page would
    stay blank."""
    tab = open_tab()
    attempts = []

    def abort_first_two_requests(route: Route) -> None:
        attempts.append(route.request.url)
        if len(attempts) > 2:
            route.continue_()
        else:
            route.abort()

    tab.page.route(f"**/ui/{module}", abort_first_two_requests)
    tab.open()
    expect(tab.page.get_by_role("heading").first).to_be_visible()
    assert len(attempts) == 3


def test_permanent_module_load_failure_shows_error(open_tab: TabFactory) -> None:
    page = open_tab().page
    page.route("**/ui/components.js", lambda route: route.abort())
    page.goto(f"{open_tab().url}/ui/")
    expect(page.locator("body")).to_contain_text("then reload the page")


def test_overview_renders_empty_single_member_cluster(open_tab: TabFactory, axe: str) -> None:
    tab = open_tab()
    empty: Json = {}
    responses = make_cluster_responses(degraded=False)
    responses["insight/diagnose"]["members"] = make_members_response(HEALTHY_TIME, degraded=False)[
        "members"
    ][:1]
    tab.mock_responses(
        responses
        | {
            "insight/events": empty,
            "insight/traffic": {"start": "1797760000000", "step": 60},
            "insight/space": {"quota": "2147483648", "counted": "1797762660000"},
            "insight/held": empty,
        }
    )
    page = tab.open()
    expect(page.get_by_text("There are no keys yet.")).to_be_visible()
    tab.screenshot_and_check("state-empty", axe)


def test_pages_render_many_members_and_events(open_tab: TabFactory, axe: str) -> None:
    """Render the pages with seven members and with as many events as a member can return."""
    tab = open_tab()
    responses = make_cluster_responses(degraded=True)
    repeated = responses["insight/diagnose"]["members"] * 3
    responses["insight/diagnose"]["members"] = [
        member | {"id": str(n), "name": f"n{n}"} for n, member in enumerate(repeated[:7], 1)
    ]
    long_text = f"deploy deleted 12 keys below /prod/{'old/' * 40}"
    responses["insight/events"] = {"events": [make_event("10:44", long_text)] * 1000}
    tab.mock_responses(responses, DEGRADED_TIME)
    page = tab.open("#/events")
    expect(page.get_by_text("1,000 in the last")).to_be_visible()
    expect(page.get_by_text("200 of 1,000 are shown")).to_be_visible()
    tab.screenshot_and_check("state-many-events", axe)
    tab.open("#/members")
    tab.screenshot_and_check("state-many-members", axe)


def test_overview_renders_with_partial_permissions(open_tab: TabFactory, axe: str) -> None:
    denied = (7, "etcdserver: permission denied")
    tab = open_tab()
    tab.mock_responses(
        make_cluster_responses(degraded=False)
        | dict.fromkeys(("insight/traffic", "insight/space"), denied)
    )
    page = tab.open()
    expect(page.get_by_text("not have permission to see this").first).to_be_visible()
    expect(tab.find_row("Members", "n1")).to_contain_text("leader")
    tab.screenshot_and_check("state-refused", axe)


def test_login_survives_timeout_and_stale_auth_error(open_tab: TabFactory) -> None:
    """The user must end up logged in despite two problems: the first login attempt times out, and
    an authentication error for an earlier request arrives after the login has succeeded."""
    login_responses = [(14, "etcdserver: request timed out"), {"token": "secret.1"}]
    tab = open_tab()
    unauthenticated = (3, "etcdserver: user name is empty")
    visit_error = (9, "kvorum: the cluster has a leader, so log in with Authenticate instead")
    tab.mock_responses(dict.fromkeys(make_cluster_responses(degraded=False), unauthenticated))
    pending: list[Route] = []
    tab.page.route("**/insight/events", pending.append)
    tab.page.goto(f"{tab.url}/ui/")
    tab.page.get_by_label("User").fill("ops")
    tab.page.get_by_label("Password").fill("right")
    login = {"auth/authenticate": lambda _: login_responses.pop(0), "insight/visit": visit_error}
    tab.page.unroute("**/insight/events")
    tab.mock_responses(make_cluster_responses(degraded=False) | login)
    tab.page.get_by_role("button", name="Log in").click()
    heading = tab.page.get_by_role("heading", level=1)
    expect(heading).to_have_text("Writes work")
    with tab.page.expect_response("**/insight/events"):
        pending[0].fulfill(
            status=400, body='{"code": 3, "message": "etcdserver: user name is empty"}'
        )
    tab.page.evaluate("new Promise(requestAnimationFrame)")
    expect(heading).to_have_text("Writes work")
    assert not login_responses


def test_login_succeeds_after_wrong_password_and_stores_no_secrets(
    open_tab: TabFactory, axe: str
) -> None:
    tokens = {"right": "secret.1"}

    def authenticate(request: Json) -> Any:
        token = tokens.get(request["password"])
        auth_failed = (3, "etcdserver: authentication failed, invalid user ID or password")
        return {"token": token} if token else auth_failed

    tab = open_tab()
    unauthenticated = (3, "etcdserver: user name is empty")
    responses = dict.fromkeys(make_cluster_responses(degraded=False), unauthenticated)
    tab.mock_responses(responses | {"auth/authenticate": authenticate})
    page = tab.open("#/members/n2")
    page.get_by_label("User").fill("ops")
    page.get_by_label("Password").fill("wrong")
    page.keyboard.press("Enter")
    expect(page.get_by_role("alert")).to_contain_text("Wrong user name or password.")
    tab.screenshot_and_check("state-login", axe)
    tab.mock_responses(make_cluster_responses(degraded=False) | {"auth/authenticate": authenticate})
    page.get_by_label("Password").fill("right")
    page.get_by_role("button", name="Log in").click()
    expect(page.get_by_role("heading", level=2).first).to_have_text("n2 compared to the others")
    expect(page.get_by_role("button", name="ops")).to_have_count(1)
    # Credentials must not end up in web storage, cookies or URLs.
    assert "secret" not in page.evaluate("JSON.stringify([localStorage, sessionStorage])")
    assert tab.context.cookies() == []
    assert not any("secret" in url or "right" in url for url in tab.requested_urls)


def test_space_page_shows_autopilot_and_links_to_its_events(
    open_tab: TabFactory, kvorum_factory: Factory
) -> None:
    with kvorum_factory.member(autopilot=True) as member, GrpcClient(member.endpoint) as client:
        client.call(ROLE_ADD, name=AUTOPILOT_PAUSED_ROLE)
        page = open_tab(member.url).open("#/space")
        expect(page.get_by_text("The autopilot is paused.")).to_be_visible()
        page.get_by_role("link", name="Show actions").click()
        expect(page.locator(".events li")).to_contain_text("The autopilot was paused")
        page.goto("about:blank")  # stop polling before the member stops


def test_charts_of_new_cluster_start_with_its_data(open_tab: TabFactory) -> None:
    responses = make_cluster_responses(degraded=False)
    for member in responses["insight/diagnose"]["members"]:
        member["started"] = to_epoch_ms(HEALTHY_TIME - timedelta(minutes=1))
    responses["insight/traffic"] = lambda request: {
        "start": to_epoch_ms(HEALTHY_TIME - timedelta(minutes=5)),
        "step": 5,
        "lines": [{"values": [-1] * 48 + [77] * 12}] if request["range"] == "300" else [],
    }
    tab = open_tab()
    tab.mock_responses(responses)
    tab.open()
    expect(tab.find_row("Requests per second", "77")).to_have_count(12)
