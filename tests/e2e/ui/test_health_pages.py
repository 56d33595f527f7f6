"""The pages Overview, Members, Traffic and Events say what they do not know."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING, Any

from playwright.sync_api import Route, expect

from harness.dashboard.ui_command import run_ui
from kvorum import embed
from kvorum.testing import Cluster, Member
from tests.e2e.ui.fake_responses import (
    HEALTHY_TIME,
    Json,
    make_cluster_responses,
    make_event,
    make_timestamp,
    make_traffic_response,
)
from tests.e2e.ui.gateway_client import PASSWORD, enable_auth

if TYPE_CHECKING:
    from harness.dashboard.browser import DashboardTab

TabFactory = Callable[..., "DashboardTab"]


def open_mocked(open_tab: TabFactory, fragment: str, **responses: Any) -> DashboardTab:
    tab = open_tab()
    overrides = {f"insight/{method}": response for method, response in responses.items()}
    tab.mock_responses(make_cluster_responses(degraded=False) | overrides)
    tab.open(fragment)
    return tab


def test_overview_does_not_vouch_for_a_diagnosis_that_is_overdue(open_tab: TabFactory) -> None:
    tab = open_tab()
    tab.mock_responses(make_cluster_responses(degraded=False), clock_runs=True)
    page = tab.open()
    expect(page.get_by_text("No problems found")).to_be_visible()
    pending: list[Route] = []
    page.route("**/insight/diagnose", lambda route: pending.append(route))
    page.clock.run_for(9000)
    expect(page.get_by_role("heading", level=1)).to_have_text("State unknown")
    expect(tab.find_row("Members", "n1")).to_contain_text("unknown")
    expect(page.get_by_text("No problems found")).to_have_count(0)
    for route in pending:
        route.abort()


def test_overview_keeps_updating_after_many_clicks(open_tab: TabFactory) -> None:
    tab = open_tab()
    tab.mock_responses(make_cluster_responses(degraded=False), clock_runs=True)
    page = tab.open()
    page.evaluate("""async () => {
      const { refetchQuery } = await import("./queries.js");
      for (let click = 0; click < 200; click += 1) {
        refetchQuery("insight/diagnose", {});
        await new Promise((resolve) => setTimeout(resolve, 10));
      }
    }""")
    with page.expect_request("**/v3/**", timeout=10_000):
        page.clock.run_for(5000)


def test_overview_does_not_take_no_growth_for_no_keys(open_tab: TabFactory) -> None:
    page = open_mocked(open_tab, "#/", space={"live": "100", "counted": "1"}).page
    expect(page.get_by_role("table", name="Fastest growth")).to_contain_text("No growing prefix")


def test_recover_names_the_directory_of_the_survivor(open_tab: TabFactory) -> None:
    tab, responses = open_tab(), make_cluster_responses(degraded=False)
    finding = {"severity": "WARNING", "figures": "Run `kvorumctl recover` on n2.", "on": "n2"}
    responses["insight/diagnose"] = {"findings": [finding]}
    responses["insight/members"] = {
        "members": [{"name": "n2", "managed": True, "data_dir": "/srv/n2/data"}]
    }
    tab.mock_responses(responses)
    tab.context.add_init_script(
        "addEventListener('readystatechange', () => {"
        " document.documentElement.dataset.manager = 'up'; }, true)"
    )
    expect(tab.open().locator("code.inline")).to_have_text("KVORUM_DIR=/srv/n2 kvorumctl recover")


def test_pages_name_a_killed_member_once(open_tab: TabFactory, kvorum_cluster: Cluster) -> None:
    host, killed, _ = kvorum_cluster.members
    killed.kill()
    tab = open_tab(host.url)
    for fragment in ("#/traffic", "#/events"):
        page = tab.open(fragment)
        expect(page.get_by_text(f"The data of {killed.name} (connection refused)")).to_be_visible()
        expect(page.get_by_text("connection refused")).to_have_count(1)
    expect(page.get_by_text("are unknown. Members keep them only in memory.")).to_be_visible()


def test_traffic_says_where_the_data_of_a_restarted_member_starts(open_tab: TabFactory) -> None:
    response = make_traffic_response(HEALTHY_TIME, {}, degraded=False)
    response["lines"] += [
        {"member": "n1", "values": [1] * 60},
        {"member": "n2", "values": [-1] * 50 + [1] * 10},
    ]
    page = open_mocked(open_tab, "#/traffic", traffic=response).page
    expect(page.get_by_text("The data of n2 before 10:13:08 is missing.")).to_be_visible()


def test_traffic_from_before_the_start_is_not_called_idle(
    open_tab: TabFactory, fresh_member: Member
) -> None:
    page = open_tab(fresh_member.url).open("#/traffic?until=1000000000000")
    expect(page.get_by_text("No data for this time.").first).to_be_visible()


def test_traffic_says_that_it_misses_the_shared_reads_of_a_local_store(
    open_tab: TabFactory, tmp_path: Path
) -> None:
    notice = "does not see reads from shared memory"
    page = open_mocked(open_tab, "#/traffic").page
    expect(page.get_by_text("Slowest requests").first).to_be_visible()
    expect(page.get_by_text(notice)).to_have_count(0)
    with embed.local(tmp_path / "data"), run_ui(KVORUM_DIR=str(tmp_path / "data")) as link:
        page = open_tab(link).open("#/traffic")
        expect(page.get_by_text(notice)).to_be_visible()
        page.goto("about:blank")  # or it would report that it has lost the proxy


def test_what_only_root_may_see_is_not_called_empty(
    open_tab: TabFactory, fresh_member: Member
) -> None:
    enable_auth(fresh_member, "app")
    tab = open_tab(fresh_member.url)
    page = tab.open()
    tab.log_in("app", PASSWORD)
    expect(page.get_by_text("Only root sees the events about keys")).to_be_visible()
    expect(page.get_by_text("The expiry times of leases are unknown.")).to_be_visible()


def test_traffic_detects_the_kind_of_a_filter(open_tab: TabFactory) -> None:
    page = open_mocked(open_tab, "#/traffic").page
    for kind, text in (
        ("Prefix", "shop/"),
        ("Prefix", "cafe:1"),
        ("Address", "10.9.9.9"),
        ("Address", "fe80::1"),
        ("Method", "DeleteRange"),
        ("User", "ada.b"),
    ):
        page.get_by_placeholder("Add a filter").fill(text)
        page.keyboard.press("Enter")
        expect(page.get_by_role("link", name=f"{kind} {text}: remove")).to_be_visible()


def test_search_for_events_is_in_the_address(open_tab: TabFactory) -> None:
    tab = open_mocked(open_tab, "#/events?q=restarted")
    expect(tab.page.locator(".events li")).to_have_count(3)
    tab.page.get_by_label("Search events").fill("granted")
    expect(tab.page).to_have_url(f"{tab.url}/ui/#/events?q=granted")
    expect(tab.page.locator(".events li")).to_have_count(1)


def test_counts_of_events_agree_or_say_that_they_are_cut_off(open_tab: TabFactory) -> None:
    total = 85

    def list_events(request: Json) -> Json:
        limit = int(request["limit"])
        return {"events": [make_event("10:20", "x")] * min(limit, total), "more": total > limit}

    tab = open_mocked(open_tab, "#/", events=list_events)
    expect(tab.page.get_by_text("85 changes", exact=True)).to_be_visible()
    total = 1500
    expect(tab.open().get_by_text("at least 200 changes")).to_be_visible()
    expect(tab.open("#/events").get_by_text("at least 1,000 in the last")).to_be_visible()
    expect(tab.page.get_by_role("link", name="Show older events")).to_have_attribute(
        "href", f"#/events?until={make_timestamp('10:20')}"
    )


def test_invalid_times_in_the_address_are_ignored_with_a_notice(open_tab: TabFactory) -> None:
    page = open_mocked(open_tab, "#/events").page
    for name, heading in (("events", "Events"), ("traffic", "Traffic")):
        for until in ("1e30", "-5", "1", "x", "8640000000000001", "9999999999999"):
            page.evaluate(f"location.hash = '#/{name}?until={until}&since=valueOf&range=valueOf'")
            expect(page.get_by_role("heading", level=1)).to_have_text(heading)
            expect(page.get_by_text("does not name a time in the past")).to_be_visible()
            expect(page.locator("main")).not_to_contain_text("NaN")


def test_members_says_since_when_the_leader_leads(open_tab: TabFactory) -> None:
    diagnosis = make_cluster_responses(degraded=False)["insight/diagnose"]
    diagnosis["members"][0]["leader_since"] = make_timestamp("08:12")
    tab = open_mocked(open_tab, "#/members", diagnose=diagnosis)
    expect(tab.find_row("Members", "Leader since")).to_contain_text("08:12")
