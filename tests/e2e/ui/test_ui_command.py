"""Test ``kvorumctl ui`` with real stores, a browser, and requests that it must refuse."""

from __future__ import annotations

import asyncio
import os
import re
import socket
import subprocess
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from functools import partial
from http.client import HTTPConnection
from pathlib import Path
from typing import TYPE_CHECKING
from unittest.mock import Mock
from urllib.parse import urlsplit

import pytest
from playwright.sync_api import expect

from harness.dashboard.ui_command import COMMAND, run_ui
from harness.free_ports import find_free_port_range
from harness.member_process import MemberFactory
from harness.polling import wait_for
from kvorum import Client, embed
from kvorum._cli.ctl import ui
from kvorum._cli.framework.errors import CommandError
from kvorum.testing import Factory, Member
from tests.e2e.ui.gateway_client import PASSWORD, call_gateway, enable_auth
from tests.integration.cli.ctl.test_doctor_slow_sidecar import list_sidecars, pause, start_members

if TYPE_CHECKING:
    from harness.dashboard.browser import DashboardTab

TabFactory = Callable[..., "DashboardTab"]

THIS_PROCESS = f"{socket.gethostname()} (pid {os.getpid()})"
WAIT_MS = 30_000


def fetch_status(link: str, path: str = "/v3/kv/range", **headers: str) -> int:
    url = urlsplit(link)
    with closing(HTTPConnection(url.netloc, timeout=60)) as connection:
        connection.request("POST", url.path + path, '{"key": "YQ=="}', headers)
        return connection.getresponse().status


def check_lock_holder(tab: DashboardTab) -> None:
    tab.open("#/leases")
    expect(tab.find_row("Locks", "printer")).to_contain_text(THIS_PROCESS, timeout=WAIT_MS)
    tab.page.reload()
    expect(tab.find_row("Locks", "printer")).to_contain_text(THIS_PROCESS, timeout=WAIT_MS)


def test_local_store_shows_lock_holder_and_no_cluster(open_tab: TabFactory, tmp_path: Path) -> None:
    directory = tmp_path / "my store"
    with (
        embed.local(directory) as db,
        db.lock("printer"),
        run_ui(KVORUM_DIR=str(directory)) as link,
    ):
        db.run_as_leader("reports", lambda lead: lead.sleep(3600))
        tab = open_tab(link)
        check_lock_holder(tab)
        expect(tab.find_row("Locks", "reports")).to_contain_text(THIS_PROCESS, timeout=WAIT_MS)

        expect(tab.page.get_by_role("columnheader", name="From")).to_have_count(0)

        page = tab.open("#/")
        expect(page.get_by_role("heading", name="Writes work")).to_be_visible(timeout=WAIT_MS)
        text = page.inner_text("body")
        assert text.startswith("my store")
        for word in ("ertificate", "one member", "Behind", "Users"):
            assert word not in text
        page = tab.open("#/events")
        expect(page.locator(".command code")).to_contain_text(f"KVORUM_DIR='{directory}' kvorumctl")

        commands = tab.open("#/backups").locator(".command code")
        expect(commands).to_contain_text(["kvorumctl snapshot save", "kvorumutl restore-local"])

        db.put("theme", "dark")
        with page.expect_websocket() as opened:
            tab.open("#/keys?k=theme")
        frames: list[str | bytes] = []
        opened.value.on("framereceived", lambda frame: frames.append(frame))
        db.put("theme", "light")
        wait_for(lambda: page.title() and "events" in str(frames), "the change over the WebSocket")

        expect(page.get_by_text("Revision")).to_be_visible()
        expect(page.get_by_role("link", name="Who has access")).to_have_count(0)
        expect(tab.open("#/users").locator("h1")).to_have_text("A local store has no users")


def test_cluster_with_tls_needs_no_login(open_tab: TabFactory, tmp_path: Path) -> None:
    addresses = [f"127.0.0.1:{find_free_port_range(3)}" for _ in range(3)]
    secret = "Zq3vN8xLw2RkT7bYc5HdJ9mP"
    with ExitStack() as stack:
        join = partial(embed.join, addresses, secret=secret, wait=False)
        db, *_ = (
            stack.enter_context(join(data_dir=tmp_path / str(i), address=address))
            for i, address in enumerate(addresses)
        )
        wait_for(lambda: db.ready, "the cluster")
        with db.lock("printer"), run_ui(KVORUM_DIR=str(tmp_path / "0")) as link:
            tab = open_tab(link)
            check_lock_holder(tab)
            expect(tab.open("#/").locator("main")).to_contain_text("do not expire", timeout=WAIT_MS)
            assert "9999" not in tab.page.inner_text(".facts")
            expect(tab.open("#/backups").locator("main")).to_contain_text(
                "backup_to=", timeout=WAIT_MS
            )

            db.close()  # this stops the member of that directory
            wait_for(lambda: fetch_status(link) == 200, "another member")


def test_only_own_page_with_secret_is_served(fresh_member: Member) -> None:
    with run_ui(f"--endpoints={fresh_member.url}") as link:
        origin, _, secret = link.rpartition("/")
        port = urlsplit(link).port
        assert fetch_status(link) == fetch_status(link, Origin=origin) == 200
        for wrong in (origin, f"{origin}/{secret[:-1]}", f"{origin}/{secret.swapcase()}"):
            assert fetch_status(wrong) == 403
        for other in ("http://example.com", "http://127.0.0.1:1", "null", ""):
            assert fetch_status(link, Origin=other) == 403
        host = f"example.com:{port}"
        assert fetch_status(link, Host=host) == 403
        assert fetch_status(link, Host=host, Origin=f"http://{host}") == 403
        assert fetch_status(link, "/metrics") == 403


def test_port_cannot_be_forced(monkeypatch: pytest.MonkeyPatch) -> None:
    """Another user has all ports that the command tries. It must not take the one that is left."""
    with socket.create_server((ui.HOST, 0)) as taken, ThreadPoolExecutor() as pool:
        monkeypatch.setattr(ui, "_PORTS", [taken.getsockname()[1]])
        with pytest.raises(CommandError, match="Another user"):
            # The browser's tests leave a running loop in this thread.
            pool.submit(asyncio.run, ui._listen_on_random_port(Mock())).result()


def test_login_is_renewed_and_another_member_takes_over(kvorum_factory: Factory) -> None:
    with kvorum_factory.cluster(bcrypt_cost=4) as cluster:
        first, *_ = cluster.members
        enable_auth(first)
        flags = f"--endpoints={','.join(cluster.endpoints)}", "--user=root"
        refused = subprocess.run([*COMMAND, *flags, "--password=wrong"], capture_output=True)
        assert (refused.returncode, refused.stdout) == (2, b"")
        assert b"authentication failed" in refused.stderr

        with run_ui(*flags, f"--password={PASSWORD}") as link:
            with Client(cluster.endpoints, user="root", password=PASSWORD) as db:
                db.auth.change_password("root", PASSWORD)  # this ends all of the user's logins
            assert fetch_status(link) == 200
            first.kill()
            wait_for(lambda: fetch_status(link) == 200, "another member")


def test_browser_gets_link_in_private_file(fresh_member: Member, tmp_path: Path) -> None:
    browser, arguments = tmp_path / "browser", tmp_path / "arguments"
    browser.write_text(f'#!/bin/sh\necho "$@" > {arguments}\n')
    browser.chmod(0o700)
    variables = {"BROWSER": str(browser), "TMPDIR": str(tmp_path)}
    with run_ui(f"--endpoints={fresh_member.url}", **variables) as link:
        url = wait_for(lambda: arguments.exists() and arguments.read_text().strip(), "the browser")
        assert link.rpartition("/")[2] not in url
        page = Path(urlsplit(url).path)
        assert link in page.read_text()
        assert page.parent.stat().st_mode & 0o077 == 0
    assert not page.exists()


def test_page_knows_user_also_without_majority(
    open_tab: TabFactory, kvorum_factory: Factory
) -> None:
    with kvorum_factory.cluster(bcrypt_cost=4) as cluster:
        first, *others = cluster.members
        enable_auth(first)
        for member in others:
            member.kill()
        with run_ui(f"--endpoints={first.url}", f"--user=root:{PASSWORD}") as link:
            page = open_tab(link).open("#/leases")
            expect(page.locator(".refused").first).to_contain_text("majority", timeout=WAIT_MS)
            expect(page.get_by_role("button", name="root")).to_be_disabled()
            expect(page.get_by_label("Password")).to_have_count(0)


@pytest.mark.parametrize("cause", ["signal", "password", "member"])
def test_page_tells_end_of_command_from_failure_of_member(
    open_tab: TabFactory, kvorum_factory: Factory, cause: str
) -> None:
    with kvorum_factory.member(bcrypt_cost=4) as member, ExitStack() as command:
        enable_auth(member)
        link = command.enter_context(run_ui(f"--endpoints={member.url}", f"--user=root:{PASSWORD}"))
        page = open_tab(link).open("#/keys?below=a")
        expect(page.get_by_text("No keys have this prefix")).to_be_visible()
        if cause == "signal":
            command.close()
            expected = "kvorumctl ui has ended.*Run kvorumctl ui again"
        elif cause == "password":
            with Client(member.url, user="root", password=PASSWORD) as db:
                db.auth.change_password("root", "another")
            expected = "password is no longer valid.*Run kvorumctl ui again"
        else:
            member.kill()
            expected = f"{member.name} is not responding"
        page.get_by_role("link", name="Size").click()  # this sends a request at once
        expect(page.locator(".notice")).to_contain_text(re.compile(expected))


def test_commands_follow_the_command_to_another_member(
    open_tab: TabFactory, kvorum_factory: Factory
) -> None:
    with kvorum_factory.cluster() as cluster:
        first, second, _ = cluster.members
        with run_ui(f"--endpoints={first.url},{second.url}") as link:
            page = open_tab(link).open()
            expect(page.get_by_role("heading", name="Writes work")).to_be_visible()
            first.pause()
            finding = page.get_by_role("listitem").filter(has_text=f"member replace {first.name}")
            expect(finding).to_contain_text(
                f"={second.url} kvorumctl member replace {first.name} on {second.name}"
            )


@pytest.mark.parametrize("has_proxy", [True, False])
def test_frozen_sidecar_is_no_outage(
    open_tab: TabFactory, members: MemberFactory, has_proxy: bool
) -> None:
    (member,) = start_members(members, 1)
    url = f"http://{member.endpoint}"
    with run_ui(f"--endpoints={url}") as link:
        page = open_tab(link if has_proxy else url).open()
        expect(page.get_by_role("heading", name="Writes work")).to_be_visible()
        with pause(list_sidecars(member)):
            outage = page.get_by_text("is not responding")
            expect(
                page.get_by_text("is too slow to provide this").or_(outage).first
            ).to_be_visible()
            assert outage.count() == 0
            expect(page.get_by_role("heading", name="State unknown")).to_be_visible()


def test_page_says_that_local_store_is_stopped(open_tab: TabFactory, tmp_path: Path) -> None:
    with ExitStack() as store:
        store.enter_context(embed.local(tmp_path / "store"))
        with run_ui(KVORUM_DIR=str(tmp_path / "store")) as link:
            page = open_tab(link).open()
            expect(page.get_by_role("heading", name="Writes work")).to_be_visible()
            store.close()
            notice = page.locator(".notice")
            expect(notice).to_contain_text("is stopped. It runs while a program")
            expect(notice).not_to_contain_text(re.compile("not responding|Errno|member"))


def test_login_in_page_replaces_expired_token(kvorum_factory: Factory) -> None:
    with kvorum_factory.member(bcrypt_cost=4) as member:
        token = enable_auth(member)
        with run_ui(f"--endpoints={member.url}", f"--auth-jwt-token={token}") as link:
            login = {"name": "root", "password": PASSWORD}
            call_gateway(member, "auth/user/changepw", login, token=token)  # this ends the token
            assert fetch_status(link) == 401
            token = call_gateway(member, "auth/authenticate", login)["token"]
            assert fetch_status(link, Authorization=token) == 200


def test_command_exits_once_password_is_wrong(kvorum_factory: Factory) -> None:
    with kvorum_factory.member(bcrypt_cost=4) as member:
        enable_auth(member)
        command = *COMMAND, f"--endpoints={member.url}", f"--user=root:{PASSWORD}"
        with subprocess.Popen(command, env={}, stdout=subprocess.PIPE, text=True) as process:
            assert process.stdout is not None
            link = process.stdout.readline().removesuffix("/ui/\n")
            with Client(member.url, user="root", password=PASSWORD) as db:
                db.auth.change_password("root", "another")
            assert fetch_status(link) == 502
            assert process.wait() == 2


@pytest.mark.parametrize(
    ("mode", "message"), [("off", "has no dashboard"), ("read", "invalid auth token")]
)
def test_problems_are_reported_at_once(kvorum_factory: Factory, mode: str, message: str) -> None:
    with kvorum_factory.member(ui=mode, bcrypt_cost=4) as member:
        enable_auth(member)
        flags = f"--endpoints={member.url}", "--auth-jwt-token=wrong"
        result = subprocess.run([*COMMAND, *flags], capture_output=True, text=True)
    assert result.returncode
    assert message in result.stderr
