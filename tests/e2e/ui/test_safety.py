"""Those who should see or change nothing: other pages, whoever finds a link, users without rights,
and texts that would like to be code."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING

from playwright.sync_api import expect

from kvorum.testing import Cluster, Member
from tests.e2e.ui.answers import TROUBLE, Json, cluster, event, key
from tests.e2e.ui.calls import PASSWORD, ask, check_users, get, put

if TYPE_CHECKING:
    from tests.e2e.ui.browser import View

Opens = Callable[..., "View"]

HOSTILE = """async (member) => {
  const request = JSON.stringify({ key: btoa("secret"), value: btoa("stolen") });
  const learnt = [];
  const attempt = async (work) => {
    try { learnt.push(await work()); } catch {}
  };
  const text = async (...how) => {
    const answer = await fetch(...how);
    return answer.ok ? answer.text() : Promise.reject(answer.status);
  };
  for (const path of ["kv/range", "kv/put", "insight/members", "insight/visit"]) {
    // The first needs no permission of the server's, the others ask for it.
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


def test_a_page_of_another_origin(view: Opens, alone: Member) -> None:
    """Even where no users are checked: whoever looks after a member also visits other pages."""
    put(alone, "secret", "kept")
    shown = view(alone.url)
    elsewhere = "http://localhost:9/"
    shown.page.route(elsewhere, lambda route: route.fulfill(body="<p>Win a prize"))
    shown.page.goto(elsewhere)
    assert shown.page.evaluate(HOSTILE, alone.url) == []
    assert get(alone, "secret")[0]["value"] == key("kept")
    shown.complaints.clear()  # the browser has told that page what it may not


def test_texts_that_would_like_to_be_code(view: Opens) -> None:
    code = "<img src=x onerror=alert(1)><script>alert(2)</script>"
    link = "javascript:alert(3)"
    answers = cluster(odd=True)
    answers["insight/events"] = {"events": [event("10:44", code)]}
    odd: Json = {"severity": "FAILING", "fault": code, "link": link, "member": code}
    answers["insight/diagnose"] = {
        "facts": [{"answer": code}],
        "findings": [odd],
        "members": [{"id": "1", "name": code, "state": "LEADER", "client_urls": [link]}],
    }
    answers["insight/space"] = {"prefixes": [{"prefix": key(code), "live": "1"}]}
    shown = view()
    shown.page.on("dialog", lambda dialog: shown.complaints.append(dialog.message))
    shown.give(answers, TROUBLE)
    page = shown.open()
    expect(page.get_by_role("heading", level=1)).to_have_text(code)
    expect(shown.row("Fastest growth", code)).to_be_visible()
    assert page.locator("img, main script, [href^=javascript]").count() == 0
    page.get_by_role("link", name=code).first.click()
    expect(page.get_by_role("heading", name="compared to the others")).to_contain_text(code)
    assert page.locator("img, main script, [href^=javascript]").count() == 0


def test_names_that_reverse_their_letters(view: Opens) -> None:
    answers = cluster(odd=True)
    answers["insight/events"] = {"events": [event("10:44", "\u202egnp.app was added")]}
    answers["insight/space"] = {"prefixes": [{"prefix": key("/\u202egnp"), "live": "1"}]}
    shown = view()
    shown.give(answers, TROUBLE)
    page = shown.open()
    expect(shown.row("Fastest growth", "/\\xe2\\x80\\xaegnp")).to_be_visible()
    expect(page.get_by_text("\\u202egnp.app was added")).to_be_visible()


def test_users_and_those_who_are_none(view: Opens, alone: Member) -> None:
    token = check_users(alone, "ops")
    put(alone, "/prod/secret", "hidden", token=token)
    shown = view(alone.url)
    page = shown.open("#/members")
    page.get_by_label("User").fill("ops")
    page.get_by_label("Password").fill(PASSWORD)
    page.get_by_role("button", name="Log in").click()
    page.get_by_role("link", name="Overview").click()
    expect(shown.row("Members", alone.name)).to_contain_text("leader")
    # A user without a role sees how the cluster is, but no key.
    expect(page.get_by_text("ops does not have permission to see this").first).to_be_visible()
    assert "/prod/" not in page.content()
    # The link leads whoever finds it to the login.
    thief = view(alone.url)
    thief.open(page.url.partition("/ui/")[2])
    expect(thief.page.get_by_role("heading", level=1)).to_contain_text("Log in")
    expect(thief.page.get_by_text("leader")).to_have_count(0)


def test_a_login_without_a_quorum(view: Opens, kvorum_cluster: Cluster) -> None:
    one, *others = kvorum_cluster.members
    token = check_users(one, "ops")
    put(one, "/prod/secret", "hidden", token=token)
    get(one, "/prod/secret", token=token)  # so that this member has applied it all
    for other in others:
        other.kill()
    shown = view(one.url)
    page = shown.open()
    page.get_by_label("User").fill("ops")
    page.get_by_label("Password").fill(PASSWORD)
    page.get_by_role("button", name="Log in").click()
    expect(page.get_by_role("heading", level=1)).to_have_text("Writes are refused")
    expect(shown.row("Members", one.name)).to_be_visible()
    # The token that it got is worth nothing for keys, even those of root.
    guest = ask(one, "insight/visit", {"name": "root", "password": PASSWORD})["token"]
    read = {"key": key("/prod/secret"), "serializable": True}
    assert "kvs" in ask(one, "kv/range", read, token=token)
    assert "user name is empty" in ask(one, "kv/range", read, token=guest)["message"]
    assert "user name is empty" in ask(one, "maintenance/hash", token=guest)["message"]
    wrong = ask(one, "insight/visit", {"name": "root", "password": "wrong"})
    assert "authentication failed" in wrong["message"]
    # With a leader again it is over.
    others[0].restart()
    assert "members" not in ask(one, "insight/members", token=guest)
