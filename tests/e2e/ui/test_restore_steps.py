"""Follow the Backups page's steps for a restore literally, and end with one cluster."""

from __future__ import annotations

import os
import re
import shlex
import signal
import subprocess
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, suppress
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

import pytest
from playwright.sync_api import expect

from harness.dashboard.ui_command import run_ui
from harness.polling import HANG_SECONDS, wait_for
from harness.simulated_hosts import SimulatedHost, SimulatedHostFactory
from kvorum import Client, embed
from tests.e2e.ui.user_shell import AWKWARD, UserShell
from tests.e2e.up.writer_processes import CLUSTER_SECRET, allocate_addresses

if TYPE_CHECKING:
    from harness.dashboard.browser import DashboardTab

TabFactory = Callable[..., "DashboardTab"]


class Step(NamedTuple):
    text: str
    commands: list[str]


def read_steps(open_tab: TabFactory, directory: str | Path, screenshot: str) -> list[Step]:
    with run_ui(KVORUM_DIR=str(directory)) as link:
        tab = open_tab(link)
        page = tab.open("#/backups")
        items = page.get_by_role("list", name="Steps to restore").get_by_role("listitem")
        expect(items.first).to_be_visible()
        expect(page.locator("main")).not_to_contain_text("DIRECTORY")
        steps = [
            Step(
                item.locator("p").first.inner_text(),
                item.locator(".command code").all_inner_texts(),
            )
            for item in items.all()
        ]
        tab.screenshot_and_check(screenshot)
        page.goto("about:blank")
    return steps


class Operator:
    """Pastes commands, and leaves those of ``kvorum up`` running, as if in other terminals."""

    def __init__(self, directory: Path, cleanup: ExitStack) -> None:
        self._shell = UserShell(directory)
        self._cleanup = cleanup
        self._token = ""
        self._started = 0

    def paste(self, command: str) -> None:
        if "kvorum up" in command:
            self._start(command.replace("TOKEN", self._token))
        elif token := re.search(r"kv1\.\S+", self._shell.run(command)):
            self._token = token[0]

    def _start(self, command: str) -> None:
        self._started += 1
        log = self._shell.directory / f"terminal-{self._started}"
        process = subprocess.Popen(
            ["bash", "-c", command],
            env=self._shell.env,
            stdout=self._cleanup.enter_context(log.open("w")),
            stderr=subprocess.STDOUT,
            start_new_session=True,
        )
        self._cleanup.callback(process.wait)
        self._cleanup.callback(kill_group, process.pid)
        wait_for(lambda: "is ready" in log.read_text() or process.poll() is not None, command)
        assert process.poll() is None, log.read_text()


def kill_group(pid: int) -> None:
    with suppress(ProcessLookupError):
        os.killpg(pid, signal.SIGKILL)


@pytest.fixture
def hosts(tmp_path: Path) -> Iterator[list[SimulatedHost]]:
    (tmp_path / AWKWARD).mkdir()
    with closing(SimulatedHostFactory(tmp_path / AWKWARD)) as factory:
        yield [factory(name) for name in ("n1", "n2", "n3")]


def list_member_ids(db: Client) -> frozenset[int]:
    return frozenset(member.id for member in db.cluster.members())


def check_one_new_cluster(clients: list[Client], old_ids: frozenset[int]) -> None:
    [ids] = {list_member_ids(db) for db in clients}
    assert len(ids) == len(clients)
    assert ids.isdisjoint(old_ids)
    for number, writer in enumerate(clients):
        assert writer.get("before", default="").text == "the restore"
        writer.put("after", str(number))
        assert {db.get("after", default="").text for db in clients} == {str(number)}


def test_three_members_of_kvorum_up(
    open_tab: TabFactory, hosts: list[SimulatedHost], tmp_path: Path
) -> None:
    first, *others = hosts
    first.up("--backup-to", f"file://{tmp_path}/archive")
    for host in others:
        host.up("--join", first.run_ctl("member", "token").strip())
    with closing(first.make_client()) as db:
        db.put("before", "the restore")
        old_ids = list_member_ids(db)
    first.run_ctl("backup", "now", "--command-timeout=60s")
    stop, *steps = read_steps(open_tab, first.member_dir.path, "restore-up")

    assert stop.text.startswith("Stop all members: n1, n2 and n3.")
    for host in hosts:
        host.stop()
    with ExitStack() as cleanup:
        operator = Operator(tmp_path, cleanup)
        for step in steps:
            assert step.commands, step.text
            for command in step.commands:
                operator.paste(command)
        clients = [cleanup.enter_context(closing(host.make_client())) for host in hosts]
        check_one_new_cluster(clients, old_ids)


def test_three_instances_of_join(open_tab: TabFactory, tmp_path: Path) -> None:
    addresses = allocate_addresses(3)

    def start_all(archive: Path, cleanup: ExitStack) -> list[Client]:
        def start(number: int) -> Client:
            return embed.join(
                addresses,
                address=addresses[number],
                secret=CLUSTER_SECRET,
                data_dir=tmp_path / f"{AWKWARD}{number}",
                backup_to=f"file://{archive}",
                restore_from=f"file://{archive}",
                encrypt_backups=True,
                timeout=2 * HANG_SECONDS,
            )

        archive.mkdir()
        with ThreadPoolExecutor() as pool:
            clients = [cleanup.enter_context(db) for db in pool.map(start, range(3))]
        wait_for(lambda: len(list_member_ids(clients[0])) == 3, "three members")
        return clients

    shell, directory = UserShell(tmp_path), tmp_path / f"{AWKWARD}0"
    with ExitStack() as cleanup:
        db, *_ = start_all(tmp_path / "archive", cleanup)
        db.put("before", "the restore")
        old_ids = list_member_ids(db)
        program = f"KVORUM_DIR={shlex.quote(str(directory))} kvorumctl"
        shell.run(f"{program} backup now --command-timeout=60s")
        stop, *steps, start = read_steps(open_tab, directory, "restore-join")
        assert stop.text.startswith("Stop all instances")
    (shell.directory / "cluster.secret").write_text(CLUSTER_SECRET)
    for step in steps:
        for command in step.commands:
            shell.run(command)
    assert start.text.startswith("Start all instances with a new, empty archive")
    with ExitStack() as cleanup:
        check_one_new_cluster(start_all(tmp_path / "new archive", cleanup), old_ids)


def test_local_store(open_tab: TabFactory, tmp_path: Path) -> None:
    shell, directory = UserShell(tmp_path), tmp_path / AWKWARD
    with embed.local(directory) as db:
        db.put("key", "saved")
        stop, restore, _ = read_steps(open_tab, directory, "restore-local")
        shell.run(f"KVORUM_DIR={shlex.quote(AWKWARD)} kvorumctl snapshot save saved.db")
        db.put("key", "later")
        assert stop.text.startswith("Stop all processes")
    [command] = restore.commands
    shell.run(f"! ({command})")  # there is no snapshot with that name yet
    assert not list(tmp_path.glob("*.old-*"))
    (tmp_path / "saved.db").rename(tmp_path / "backup.db")
    shell.run(command)
    with embed.local(directory) as db:
        assert db.get("key", default="").text == "saved"
