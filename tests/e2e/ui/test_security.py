"""Test the dashboard's defenses against cross-origin requests, leaked links, unprivileged users and
script injection."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING

from playwright.sync_api import expect

from kvorum.testing import Cluster, Member
from tests.e2e.ui.fake_responses import (
    DEGRADED_TIME,
    Json,
    encode_base64,
    make_cluster_responses,
    make_event,
)
from tests.e2e.ui.gateway_client import PASSWORD, call_gateway, enable_auth, get_kvs, put_key

if TYPE_CHECKING:
    from harness.dashboard.browser import DashboardTab

TabFactory = Callable[..., "DashboardTab"]

CROSS_ORIGIN_ATTACK = """async (member) => {
  const request = JSON.stringify({ key: btoa("secret"), value: btoa("stolen") });
  const learnt = [];
  const attempt = async (work) => {
    try { learnt.push(await work()); } catch {}
  };
  const text = async (...how) => {
    const response = await fetch(...how);
    return response.ok ? response.text() : Promise.reject(response.status);
  };
  for (const path of ["kv/range", "kv/put", "insight/members", "insight/visit"]) {
    // Try requests both with and without a CORS preflight.
    await attempt(() => text(`${member}/v3/${path}`, { method: "POST", body: request }));
    await attempt(async () => {
      const how = { method: "POST", body: request, mode: "no-cors" };
      const { type } = await fetch(`${member}/v3/${path}`, how);
      return type === "opaque" ? Promise.reject() : type;
    });
    await attempt(() => text(`${member}/v3/${path}`, { method: "POST", body: request,
      headers: { "Content-Type": "application/json" } }));
    await attempt(() => text(`${member}/v3/${path}?${request}`));
  }
  await attempt(() => new Promise((resolve, reject) => {
    const socket = new WebSocket(member.replace("http", "ws") + "/v3/watch");
    socket.onopen = () => resolve("a socket");
    socket.onerror = reject;
  }));
  await attempt(() => new Promise((resolve, reject) => {
    const frame = document.createElement("iframe");
    frame.src = member + "/ui/";
    frame.onload = () => frame.contentDocument ? resolve("a frame") : reject();
    document.body.append(frame);
  }));
  return learnt;
}"""


def test_cross_origin_page_cannot_read_or_write(open_tab: TabFactory, fresh_member: Member) -> None:
    """Cross-origin requests must fail even when authentication is disabled. Otherwise, any site
    that an administrator visits could access the cluster through their browser."""
    put_key(fresh_member, "secret", "kept")
    tab = open_tab(fresh_member.url)
    attacker_url = "http://localhost:9/"
    tab.page.route(attacker_url, lambda route: route.fulfill(body="<p>Win a prize"))
    tab.page.goto(attacker_url)
    assert tab.page.evaluate(CROSS_ORIGIN_ATTACK, fresh_member.url) == []
    assert get_kvs(fresh_member, "secret")[0]["value"] == encode_base64("kept")
    tab.errors.clear()  # the browser logs an error for each blocked request


def test_markup_in_responses_is_not_executed(open_tab: TabFactory) -> None:
    payload = "<img src=x onerror=alert(1)><script>alert(2)</script>"
    link = "javascript:alert(3)"
    responses = make_cluster_responses(degraded=True)
    responses["insight/events"] = {"events": [make_event("10:44", payload)]}
    finding: Json = {"severity": "FAILING", "fault": payload, "link": link, "member": payload}
    responses["insight/diagnose"] = {
        "facts": [{"answer": payload}],
        "findings": [finding],
        "members": [{"id": "1", "name": payload, "state": "LEADER", "client_urls": [link]}],
    }
    responses["insight/space"] = {"prefixes": [{"prefix": encode_base64(payload), "live": "1"}]}
    tab = open_tab()
    tab.page.on("dialog", lambda dialog: tab.errors.append(dialog.message))
    tab.mock_responses(responses, DEGRADED_TIME)
    page = tab.open()
    expect(page.get_by_role("heading", level=1)).to_have_text(payload)
    expect(tab.find_row("Fastest growth", payload)).to_be_visible()
    assert page.locator("img, main script, [href^=javascript]").count() == 0
    page.get_by_role("link", name=payload).first.click()
    expect(page.get_by_role("heading", name="compared to the others")).to_contain_text(payload)
    assert page.locator("img, main script, [href^=javascript]").count() == 0


def test_bidi_overrides_are_escaped(open_tab: TabFactory) -> None:
    responses = make_cluster_responses(degraded=True)
    responses["insight/events"] = {"events": [make_event("10:44", "\u202egnp.app was added")]}
    responses["insight/space"] = {
        "prefixes": [{"prefix": encode_base64("/\u202egnp"), "live": "1"}]
    }
    tab = open_tab()
    tab.mock_responses(responses, DEGRADED_TIME)
    page = tab.open()
    expect(tab.find_row("Fastest growth", "/\\xe2\\x80\\xaegnp")).to_be_visible()
    expect(page.get_by_text("\\u202egnp.app was added")).to_be_visible()


def test_unprivileged_and_anonymous_users_see_no_keys(
    open_tab: TabFactory, fresh_member: Member
) -> None:
    token = enable_auth(fresh_member, "ops")
    put_key(fresh_member, "/prod/secret", "hidden", token=token)
    tab = open_tab(fresh_member.url)
    page = tab.open("#/members")
    page.get_by_label("User").fill("ops")
    page.get_by_label("Password").fill(PASSWORD)
    page.get_by_role("button", name="Log in").click()
    page.get_by_role("link", name="Overview").click()
    expect(tab.find_row("Members", fresh_member.name)).to_contain_text("leader")
    # A user without a role sees the cluster's health, but no keys.
    expect(page.get_by_text("ops does not have permission to see this").first).to_be_visible()
    assert "/prod/" not in page.content()
    # Anyone else who opens the same URL gets the login form.
    anonymous_tab = open_tab(fresh_member.url)
    anonymous_tab.open(page.url.partition("/ui/")[2])
    expect(anonymous_tab.page.get_by_role("heading", level=1)).to_contain_text("Log in")
    expect(anonymous_tab.page.get_by_text("leader")).to_have_count(0)


def test_login_without_quorum_grants_only_diagnostics(
    open_tab: TabFactory, kvorum_cluster: Cluster
) -> None:
    survivor, *others = kvorum_cluster.members
    token = enable_auth(survivor, "ops")
    put_key(survivor, "/prod/secret", "hidden", token=token)
    get_kvs(survivor, "/prod/secret", token=token)  # wait until the write is applied
    for other in others:
        other.kill()
    tab = open_tab(survivor.url)
    page = tab.open()
    page.get_by_label("User").fill("ops")
    page.get_by_label("Password").fill(PASSWORD)
    page.get_by_role("button", name="Log in").click()
    expect(page.get_by_role("heading", level=1)).to_have_text("Writes are refused")
    expect(tab.find_row("Members", survivor.name)).to_be_visible()
    # A guest token gives no access to keys, even if it was issued to root.
    guest_token = call_gateway(survivor, "insight/visit", {"name": "root", "password": PASSWORD})[
        "token"
    ]
    request = {"key": encode_base64("/prod/secret"), "serializable": True}
    assert "kvs" in call_gateway(survivor, "kv/range", request, token=token)
    assert (
        "user name is empty"
        in call_gateway(survivor, "kv/range", request, token=guest_token)["message"]
    )
    assert (
        "user name is empty"
        in call_gateway(survivor, "maintenance/hash", token=guest_token)["message"]
    )
    rejected = call_gateway(survivor, "insight/visit", {"name": "root", "password": "wrong"})
    assert "authentication failed" in rejected["message"]
    # The guest token stops working once the cluster has a leader again.
    others[0].restart()
    assert "members" not in call_gateway(survivor, "insight/members", token=guest_token)
