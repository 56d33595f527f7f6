"""What the dashboard says when all is not as usual: while it waits, when nobody answers, when the
cluster has no quorum, is empty or huge, and to users who lack a right."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Any

import pytest
from playwright.sync_api import Route, expect

from tests.e2e.ui.answers import (
    QUIET,
    TROUBLE,
    Json,
    cluster,
    event,
    fact,
    facts,
    members,
)

if TYPE_CHECKING:
    from tests.e2e.ui.browser import View

Opens = Callable[..., "View"]

NO_QUORUM: Json = {
    "facts": facts(
        fact("Writes are refused", "1 of 3 members up, 2 needed", "FAILING"),
        fact("Majority lost", "n2 and n3 are not responding", "FAILING"),
        fact("Database full in 38 days", "62% of 8 GiB used"),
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


def without_quorum() -> dict[str, Any]:
    """Only n1 answers."""
    answers = cluster(odd=True)
    silent = [
        {"id": "2", "name": "n2", "silence": "connection refused", "last_heard": "1797762667000"},
        {"id": "3", "name": "n3", "silence": "no route to 10.0.0.3"},
    ]
    alone = members(TROUBLE, odd=False)["members"][:1]
    return answers | {"insight/diagnose": NO_QUORUM | {"members": alone + silent}}


def test_no_quorum(view: Opens, axe: str) -> None:
    shown = view(dark=True)
    shown.give(without_quorum(), TROUBLE)
    page = shown.open()
    expect(page.get_by_role("heading", level=1)).to_have_text("Writes are refused")
    expect(shown.row("Members", "n2")).to_contain_text("Connection refused, last seen 10:31:07")
    shown.keep("state-no-quorum", axe)


def test_a_member_that_falls_silent(view: Opens, axe: str) -> None:
    shown = view()
    shown.give(cluster(odd=False), goes_on=True)
    page = shown.open()
    expect(page.get_by_role("heading", level=1)).to_have_text("Writes work")
    shown.fall_silent()
    page.clock.run_for(20_000)
    heading = page.get_by_role("heading", level=1)
    expect(heading).to_contain_text("is not responding")
    # The old figures stay, and the way to the others is there.
    expect(shown.row("Members", "n1")).to_contain_text("5 ms")
    expect(page.get_by_role("link", name="Open n2")).to_have_attribute(
        "href", "https://10.0.0.2:2379/ui/#/"
    )
    shown.keep("state-silent", axe)
    shown.give(cluster(odd=False), goes_on=True)
    page.clock.run_for(20_000)
    expect(heading).to_have_text("Writes work")


def test_while_it_waits_all_is_in_its_place(view: Opens, axe: str) -> None:
    shown = view()
    asked: list[Route] = []
    shown.page.route("**/v3/**", asked.append)
    shown.page.goto(f"{shown.url}/ui/")
    expect(shown.page.get_by_text("Log sync p99")).to_be_visible()
    shown.keep("state-loading", axe)
    for route in asked:
        route.abort()


@pytest.mark.parametrize("module", ["kit.js", "pages/overview.js"])
def test_a_module_that_does_not_come_is_asked_for_again(view: Opens, module: str) -> None:
    """Without it the page would stay blank."""
    shown = view()
    lost = []

    def lose(route: Route) -> None:
        lost.append(route.request.url)
        if len(lost) > 2:
            route.continue_()
        else:
            route.abort()

    shown.page.route(f"**/ui/{module}", lose)
    shown.open()
    expect(shown.page.get_by_role("heading").first).to_be_visible()
    assert len(lost) == 3


def test_a_module_that_never_comes(view: Opens) -> None:
    page = view().page
    page.route("**/ui/kit.js", lambda route: route.abort())
    page.goto(f"{view().url}/ui/")
    expect(page.locator("body")).to_contain_text("then reload the page")


def test_an_empty_cluster_of_one(view: Opens, axe: str) -> None:
    shown = view()
    empty: Json = {}
    answers = cluster(odd=False)
    answers["insight/diagnose"]["members"] = members(QUIET, odd=False)["members"][:1]
    shown.give(
        answers
        | {
            "insight/events": empty,
            "insight/traffic": {"start": "1797760000000", "step": 60},
            "insight/space": {"quota": "2147483648", "counted": "1797762660000"},
            "insight/held": empty,
        }
    )
    page = shown.open()
    expect(page.get_by_text("There are no keys yet.")).to_be_visible()
    shown.keep("state-empty", axe)


def test_very_much(view: Opens, axe: str) -> None:
    """Seven members, and as many events as a member tells."""
    shown = view()
    answers = cluster(odd=True)
    seven = answers["insight/diagnose"]["members"] * 3
    answers["insight/diagnose"]["members"] = [
        each | {"id": str(n), "name": f"n{n}"} for n, each in enumerate(seven[:7], 1)
    ]
    long = f"deploy deleted 12 keys below /prod/{'old/' * 40}"
    answers["insight/events"] = {"events": [event("10:44", long)] * 1000}
    shown.give(answers, TROUBLE)
    page = shown.open("#/events")
    expect(page.get_by_text("1000 in the last")).to_be_visible()
    expect(page.get_by_role("button", name="800 more")).to_be_visible()
    shown.keep("state-many-events", axe)
    shown.open("#/members")
    shown.keep("state-many-members", axe)


def test_a_user_who_may_not_see_all(view: Opens, axe: str) -> None:
    denied = (7, "etcdserver: permission denied")
    shown = view()
    shown.give(cluster(odd=False) | dict.fromkeys(("insight/traffic", "insight/space"), denied))
    page = shown.open()
    expect(page.get_by_text("not have permission to see this").first).to_be_visible()
    expect(shown.row("Members", "n1")).to_contain_text("leader")
    shown.keep("state-refused", axe)


def test_a_login_on_a_busy_cluster(view: Opens) -> None:
    """It takes long, and what was asked before it is refused after it."""
    tries = [(14, "etcdserver: request timed out"), {"token": "secret.1"}]
    shown = view()
    nobody = (3, "etcdserver: user name is empty")
    visit = (9, "kvorum: the cluster has a leader, so log in with Authenticate instead")
    shown.give(dict.fromkeys(cluster(odd=False), nobody))
    early: list[Route] = []
    shown.page.route("**/insight/events", early.append)
    shown.page.goto(f"{shown.url}/ui/")
    shown.page.get_by_label("User").fill("ops")
    shown.page.get_by_label("Password").fill("right")
    login = {"auth/authenticate": lambda _: tries.pop(0), "insight/visit": visit}
    shown.page.unroute("**/insight/events")
    shown.give(cluster(odd=False) | login)
    shown.page.get_by_role("button", name="Log in").click()
    heading = shown.page.get_by_role("heading", level=1)
    expect(heading).to_have_text("Writes work")
    with shown.page.expect_response("**/insight/events"):
        early[0].fulfill(
            status=400, body='{"code": 3, "message": "etcdserver: user name is empty"}'
        )
    shown.page.evaluate("new Promise(requestAnimationFrame)")
    expect(heading).to_have_text("Writes work")
    assert not tries


def test_a_login_that_is_refused_once(view: Opens, axe: str) -> None:
    tokens = {"right": "secret.1"}

    def authenticate(request: Json) -> Any:
        token = tokens.get(request["password"])
        wrong = (3, "etcdserver: authentication failed, invalid user ID or password")
        return {"token": token} if token else wrong

    shown = view()
    nobody = (3, "etcdserver: user name is empty")
    answers = dict.fromkeys(cluster(odd=False), nobody)
    shown.give(answers | {"auth/authenticate": authenticate})
    page = shown.open("#/members/n2")
    page.get_by_label("User").fill("ops")
    page.get_by_label("Password").fill("wrong")
    page.keyboard.press("Enter")
    expect(page.get_by_role("alert")).to_contain_text("Wrong user name or password.")
    shown.keep("state-login", axe)
    shown.give(cluster(odd=False) | {"auth/authenticate": authenticate})
    page.get_by_label("Password").fill("right")
    page.get_by_role("button", name="Log in").click()
    expect(page.get_by_role("heading", level=2).first).to_have_text("n2 compared to the others")
    expect(page.get_by_role("button", name="ops")).to_have_count(1)
    # Nothing is kept: neither where a script finds it, nor over a reload.
    assert "secret" not in page.evaluate("JSON.stringify([localStorage, sessionStorage])")
    assert shown.context.cookies() == []
    assert not any("secret" in url or "right" in url for url in shown.asked)
