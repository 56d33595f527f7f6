"""A page must not present old, partial or rounded data as more than it is."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING

from playwright.sync_api import Route, expect

from kvorum import Client
from kvorum.testing import Member
from tests.e2e.ui.fake_responses import (
    DEGRADED_TIME,
    HEALTHY_TIME,
    SPACE_RESPONSE,
    Json,
    encode_base64,
    make_cluster_responses,
    make_timestamp,
    make_traffic_response,
)

if TYPE_CHECKING:
    from harness.dashboard.browser import DashboardTab

TabFactory = Callable[..., "DashboardTab"]

CONFIG_KEY = "/app/config/database.json"


def test_events_name_the_members_that_have_forgotten_theirs(open_tab: TabFactory) -> None:
    responses = make_cluster_responses(degraded=False)
    starts = {"n2": "10:05", "n3": "10:07", "n4": "01:00"}
    gaps = [{"name": name, "before": make_timestamp(time)} for name, time in starts.items()]
    tab = open_tab()
    tab.mock_responses(responses | {"insight/events": responses["insight/events"] | {"gaps": gaps}})
    expect(tab.open("#/events").locator("main")).to_contain_text(
        "Events of n2 before 10:05 and n3 before 10:07 may be missing"
    )


def test_paused_page_fetches_what_a_frozen_member_left_out(open_tab: TabFactory) -> None:
    complete = make_traffic_response(HEALTHY_TIME, {}, degraded=False)
    responses = make_cluster_responses(degraded=False)
    responses["insight/traffic"] = complete | {"silent": [{"name": "n2", "reason": "no response"}]}
    tab = open_tab()
    tab.mock_responses(responses, clock_runs=True)
    page = tab.open(f"#/traffic?until={make_timestamp('10:00')}")
    notice = page.get_by_text("The data of n2 (no response) is missing")
    expect(notice).to_be_visible()
    responses["insight/traffic"] = complete
    page.clock.run_for(8000)
    expect(notice).to_have_count(0)

    tab.requested_urls.clear()
    page.clock.run_for(20_000)
    assert not any(url.endswith("/traffic") for url in tab.requested_urls)


def test_figures_have_two_significant_digits(open_tab: TabFactory) -> None:
    traffic = make_traffic_response(HEALTHY_TIME, {}, degraded=False)
    rates = {"ada": 140_000, "bob": 999_600, "eve": 1400}
    traffic["users"] = [{"user": user, "bytes": rate} for user, rate in rates.items()]
    tab = open_tab()
    tab.mock_responses(make_cluster_responses(degraded=False) | {"insight/traffic": traffic})
    tab.open("#/traffic")
    for user, text in {"ada": "140 kB", "bob": "1.0 MB", "eve": "1.4 kB"}.items():
        expect(tab.find_row("By user", user)).to_contain_text(text)


def test_slow_diagnosis_is_out_of_date_and_no_outage(open_tab: TabFactory) -> None:
    tab = open_tab()
    responses = make_cluster_responses(degraded=False) | {"maintenance/status": {}}
    tab.mock_responses(responses, clock_runs=True)
    page = tab.open("#/space")
    expect(page.get_by_role("heading", name="Database full in 41 days")).to_be_visible()
    pending: list[Route] = []
    page.route("**/insight/diagnose", lambda route: pending.append(route))
    page.clock.run_for(8000)
    expect(page.get_by_role("heading", name="the forecast is out of date")).to_be_visible()

    # This page has no other query that would show that the member responds.
    tab.page.unroute("**/insight/diagnose")
    tab.open("#/members")
    page.route("**/insight/diagnose", lambda route: pending.append(route))
    with page.expect_response("**/maintenance/status"):
        page.clock.run_for(8000)
    expect(page.get_by_text("may be out of date")).to_be_visible()
    pending[-1].abort("timedout")
    expect(page.get_by_text("is too slow to provide this")).to_be_visible()
    expect(page.get_by_text("is not responding")).to_have_count(0)


def test_traffic_that_was_not_recorded_is_not_called_absent(open_tab: TabFactory) -> None:
    traffic = {"start": make_timestamp("10:00"), "step": 5, "lines": [{"values": [9, -1, -1]}]}
    tab = open_tab()
    tab.mock_responses(make_cluster_responses(degraded=False) | {"insight/traffic": traffic})
    expect(tab.open().locator("main")).to_contain_text("No data for this time.")
    expect(tab.page.get_by_text("No requests.")).to_have_count(0)


def test_users_are_unknown_without_the_state_of_authentication(open_tab: TabFactory) -> None:
    timeout = (14, "etcdserver: request timed out")
    responses = make_cluster_responses(degraded=False)
    responses |= {"auth/status": timeout, "auth/user/list": timeout, "insight/rights": {}}
    tab = open_tab()
    tab.mock_responses(responses)
    main = tab.open("#/users").locator("main")
    expect(main).to_contain_text("request timed out")
    expect(main).not_to_contain_text("0 users")
    expect(main).not_to_contain_text("No user has access")

    responses["auth/status"] = {}
    tab.open("#/users")
    expect(main).to_contain_text("Everyone can access all keys")
    expect(main).not_to_contain_text("user add")


def test_growth_names_the_time_that_it_is_based_on(open_tab: TabFactory) -> None:
    space = SPACE_RESPONSE | {"since": make_timestamp("10:20")}
    tab = open_tab()
    tab.mock_responses(make_cluster_responses(degraded=False) | {"insight/space": space})
    main = tab.open("#/space").locator("main")
    expect(main).to_contain_text("Growth is a forecast from only 2 min of data.")
    expect(main).not_to_contain_text("last hour")


def test_screen_readers_are_not_told_of_a_fault_that_has_ended(open_tab: TabFactory) -> None:
    responses = make_cluster_responses(degraded=False)
    tab = open_tab()
    tab.mock_responses(responses, DEGRADED_TIME, clock_runs=True)
    page = tab.open()
    status = page.locator(".do-now").get_by_role("status")
    for degraded in (True, False):
        responses.update(make_cluster_responses(degraded=degraded))
        page.clock.run_for(3000)
        if degraded:
            expect(status).to_contain_text("n2's disk is slow")
    expect(status).to_be_empty()


def test_key_links_to_its_own_users_and_to_its_newest_version(open_tab: TabFactory) -> None:
    requests: list[Json] = []

    def list_rights(request: Json) -> Json:
        requests.append(request)
        return {}

    tab = open_tab()
    tab.mock_responses(make_cluster_responses(degraded=False) | {"insight/rights": list_rights})
    page = tab.open(f"#/keys?k={CONFIG_KEY}")
    page.get_by_role("link", name="Link to this version").click()
    assert page.url.endswith("&v=14@48120331")

    page.get_by_role("link", name="Who has access").click()
    expect(page.get_by_text("No user has access")).to_be_visible()
    expect(page.get_by_role("heading", name=f"the key {CONFIG_KEY}")).to_be_visible()
    assert requests[0] == {"prefix": encode_base64(CONFIG_KEY), "exact": True}


def test_unusual_keys_can_be_found_and_copied(open_tab: TabFactory, shared_member: Member) -> None:
    long_key, path = "/long/" + "x" * 3000, r"C:\x86\bin"
    with Client(shared_member.url) as db:
        for key in (long_key, path, *(f"/many/{number:03}" for number in range(102))):
            db.put(key, "value")
    tab = open_tab()
    tab.context.grant_permissions(["clipboard-read", "clipboard-write"])
    page = tab.open("#/keys?k=/many/101")
    expect(page.locator(".tree [aria-current]")).to_have_text("101")

    page.evaluate(f"location.hash = '#/keys?k={long_key}'")
    expect(page.locator("h1.key")).to_contain_text("x…x")
    expect(page.get_by_role("region", name="Value")).to_be_in_viewport()
    page.get_by_text("Show the whole name").click()
    expect(page.get_by_text(long_key, exact=True)).to_be_visible()

    page.get_by_label("Key or prefix").fill(path)
    expect(page.get_by_text("The search matches only the start of a name")).to_be_visible()
    page.get_by_role("link", name="Search for the text as typed").click()
    page.locator(".tree").get_by_role("link", name="bin").click()
    expect(page.locator("h1.key")).to_contain_text("bin")
    page.get_by_role("button", name="Copy key").click()
    expect(page.get_by_role("button", name="Copied", exact=True)).to_be_visible()
    assert page.evaluate("navigator.clipboard.readText()") == path
