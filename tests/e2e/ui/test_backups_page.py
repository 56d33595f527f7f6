"""Test the Backups page, and run the restore commands that it shows."""

from __future__ import annotations

import re
import shutil
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING, Any

import pyrage
from playwright.sync_api import expect

from harness.member_process import MemberFactory
from harness.polling import wait_for
from harness.process_cluster import start_cluster
from kvorum.testing import Factory
from tests.e2e.ui.fake_responses import BACKUPS_RESPONSE, Json, make_cluster_responses
from tests.e2e.ui.gateway_client import call_gateway, get_kvs, put_key
from tests.e2e.ui.user_shell import AWKWARD, UserShell

if TYPE_CHECKING:
    from playwright.sync_api import Page

    from harness.dashboard.browser import DashboardTab

TabFactory = Callable[..., "DashboardTab"]


def wait_for_backup(member: Any, revision: int) -> None:
    """``member`` is anything with the ``url`` of a member."""

    def is_archived() -> bool:
        response = call_gateway(member, "insight/backups", {"wish": "CHANGES"})
        return any(
            report.get("full_name") and int(report.get("archived", 0)) >= revision
            for report in response["reports"]
        )

    wait_for(is_archived, f"a backup of revision {revision}")


def get_command(page: Page) -> str:
    return page.locator(".command code").inner_text()


def open_with_backups(tab: DashboardTab, backups: Json) -> Page:
    tab.mock_responses(make_cluster_responses(degraded=False) | {"insight/backups": backups})
    return tab.open("#/backups")


def test_command_restores_newest_or_earliest_state_of_encrypted_archive(
    open_tab: TabFactory, kvorum_factory: Factory, tmp_path: Path
) -> None:
    shell, identity = UserShell(tmp_path), pyrage.x25519.Identity.generate()
    (tmp_path / "backup.key").write_text(f"{identity}\n")
    archive, recipient = f"file://{tmp_path}/{AWKWARD}", str(identity.to_public())
    with kvorum_factory.member(backup_to=archive, backup_recipient=recipient) as member:
        wait_for_backup(member, 1)
        page = open_tab(member.url).open("#/backups")
        command = get_command(page)
        put_key(member, "later", "x")
        revision = int(get_kvs(member, "later")[0]["mod_revision"])
        wait_for_backup(member, revision)
        assert f"Restored revision {revision} " in shell.run(command)
        shutil.rmtree(tmp_path / "new")

        earliest = page.get_by_text("any second since").inner_text().partition("since ")[2]
        page.get_by_label("Restore to (UTC)").fill(earliest)
        expect(page.locator(".command code")).to_contain_text(f"--at '{earliest}'")
        assert "Restored revision" in shell.run(get_command(page))
        assert "later writes, up to revision 2, are left out" in shell.run(
            command.replace("--data-dir new", "--data-dir old --at 1")
        )


def test_command_restores_a_time_from_before_the_last_restore(
    open_tab: TabFactory, members: MemberFactory, kvorum: Path, tmp_path: Path
) -> None:
    member, shell = members(kvorum), UserShell(tmp_path)
    member.flags += ["--backup-to", f"file://{tmp_path}/archive"]
    member.start()
    tab = open_tab(f"http://{member.endpoint}")
    wait_for_backup(tab, 1)
    page = tab.open("#/backups")
    earliest = page.get_by_text("any second since").inner_text().partition("since ")[2]
    restore = get_command(page)
    page.goto("about:blank")
    member.stop()
    shell.run(restore)
    shutil.rmtree(member.data_dir)
    (tmp_path / "new").rename(member.data_dir)
    member.start()
    wait_for_backup(tab, 2)

    tab.open("#/backups")
    page.get_by_label("Restore to (UTC)").fill(earliest)
    expect(page.get_by_text("This is not among the backups below")).to_be_visible()
    check, restore = page.locator(".command code").all_inner_texts()
    assert earliest.removesuffix(" UTC") in shell.run(check)
    assert "Restored revision 1 " in shell.run(restore)


def test_member_without_archive_shows_backups_and_restores_all_members(
    open_tab: TabFactory, members: MemberFactory, kvorum: Path, tmp_path: Path
) -> None:
    cluster = [members(kvorum, name=f"n{number}") for number in range(3)]
    cluster[1].flags += ["--backup-to", f"file://{tmp_path}/archive"]
    start_cluster(cluster)
    tab = open_tab(f"http://{cluster[0].endpoint}")
    wait_for_backup(tab, 1)
    page = tab.open("#/backups")
    expect(tab.find_row("Backups", "UTC")).to_have_count(1)
    expect(page.get_by_text("prints one command each for")).to_be_visible()

    shell = UserShell(tmp_path)
    printed = re.findall("kvorumutl restore .*", shell.run(get_command(page), code=128))
    assert len(printed) == 3
    [own] = [command for command in printed if f"--name {cluster[0].name} " in command]
    assert "Restored revision" in shell.run(own)


def test_time_is_checked_and_kept_in_address(open_tab: TabFactory) -> None:
    page = open_with_backups(open_tab(), BACKUPS_RESPONSE)
    field, command = page.get_by_label("Restore to (UTC)"), page.locator(".command code")
    for text, error in (
        ("yesterday", "Write a time such as 2026-12-18 02:50:00 UTC"),
        ("2026-02-30 10:00", "Write a time"),
        ("0", "or a revision"),
        ("11:00", "The backups end at 2026-12-20 10:16:00 UTC"),
    ):
        field.fill(text)
        expect(page.locator("main")).to_contain_text(error)
        expect(command).to_have_count(0)
    for text, time in (("2026-12-01 02:50", "2026-12-01 02:50"), ("9:30", "2026-12-20 09:30")):
        field.fill(text)
        page.reload()
        expect(command).to_contain_text(f"--at '{time}:00 UTC'")
    for text, point in (
        ("2026-12-20T00:30:05+01:00", "'2026-12-19 23:30:05 UTC'"),
        ("22:00-1100", "'2026-12-20 09:00:00 UTC'"),
        ("1204", "1204"),
    ):
        field.fill(text)
        expect(command.last).to_contain_text(f"--at {point} ")
    field.fill("")
    expect(command).not_to_contain_text("--at")
    expect(field).to_have_value("")


def test_command_stops_before_damaged_changes(open_tab: TabFactory) -> None:
    broken = BACKUPS_RESPONSE["timelines"][0] | {"broken": True, "last": "77"}
    page = open_with_backups(open_tab(), BACKUPS_RESPONSE | {"timelines": [broken]})
    expect(page.get_by_text("Writes after 2026-12-20 10:16:00 UTC cannot be")).to_be_visible()
    assert "--at 77 " in get_command(page)


def test_backups_that_cannot_be_seen_are_not_called_missing(open_tab: TabFactory) -> None:
    page = open_with_backups(open_tab(), {"reports": [{"name": "n2", "taking": True}]})
    expect(page.get_by_text("Only users with the role root can see the backups")).to_be_visible()
    page = open_with_backups(open_tab(), {"silent": [{"name": "n2"}]})
    expect(page.get_by_text("No member that responds takes backups")).to_be_visible()
