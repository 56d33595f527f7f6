"""The ten questions of an outage, each timed as a person would: from the fault to the answer on the
overview, which is open all the time. The table is written to ``build/ui/questions.md``."""

from __future__ import annotations

import re
import threading
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager, suppress
from itertools import count
from pathlib import Path
from time import monotonic
from typing import Any, Final

import pytest

from kvorum import Client
from kvorum.client.errors import Error
from kvorum.testing import Cluster, Factory
from tests.e2e.ui.calls import PASSWORD, ask, check_users
from tests.harness.need import need
from tests.harness.wait import wait_for

pytest.importorskip("playwright", reason="no Playwright: make setup")

from playwright.sync_api import Locator, expect

from tests.e2e.ui.browser import PICTURES, PROGRAM, View, chromium

QUOTA: Final = 64 << 20
FILLED: Final = 1 << 20
"""Bytes that are written at once to fill the database, five times a second."""


class Work:
    """Something that a user does in a thread again and again, however it is answered, with a
    ``pause`` of some seconds in between."""

    def __init__(
        self, cluster: Cluster, user: str, step: Callable[[Client], object], *, pause: float = 0.0
    ) -> None:
        self._client = Client(cluster.endpoints, user=user, password=PASSWORD)
        self._step = step
        self._pause = pause
        self._ended = threading.Event()
        self._thread = threading.Thread(target=self._run)
        self._thread.start()

    def _run(self) -> None:
        while not self._ended.wait(self._pause):
            with suppress(Error):
                self._step(self._client)

    def end(self) -> None:
        self._ended.set()
        self._thread.join()
        self._client.close()


class Overview:
    """The page, with what was asked of it so far."""

    def __init__(self, view: View) -> None:
        self.view = view
        self.page = view.page
        self.lines: list[str] = []

    def fact(self, name: str) -> Locator:
        """A part of the line at the top."""
        return self.page.locator(f".facts .{name}")

    def first(self, table: str) -> Locator:
        """The first row of a table."""
        return self.page.locator(f'table[aria-label="{table}"] tbody tr').first

    @property
    def to_do(self) -> Locator:
        return self.page.locator(".do-now .findings")

    def asked(
        self, question: str, cause: Callable[[], object], *answers: tuple[Locator, str]
    ) -> None:
        """Cause the fault that the docstring of ``cause`` names, and wait until each text stands in
        its place, where it did not stand before."""
        for place, text in answers:
            expect(place.filter(has_text=re.compile(text))).to_have_count(0)
        cause()
        began = monotonic()
        said = []
        for place, text in answers:
            found = place.filter(has_text=re.compile(text))
            expect(found.first).to_be_visible()
            match = re.search(text, found.first.inner_text())
            said.append(match[0] if match else text)
        seconds = monotonic() - began
        self.lines.append(f"| {question} | {cause.__doc__} | {'; '.join(said)} | {seconds:.1f} |")

    def write(self) -> None:
        head = "| question | fault | answer | seconds |\n| --- | --- | --- | --- |"
        table = "\n".join([head, *self.lines]) + "\n"
        (PICTURES / "questions.md").write_text(table)
        print(f"\n{table}")


@contextmanager
def overview(url: str) -> Iterator[Overview]:
    """The overview of a member, for root."""
    PICTURES.mkdir(parents=True, exist_ok=True)
    with chromium() as browser:
        view = View(browser, url)
        page = view.open()
        page.get_by_label("User").fill("root")
        page.get_by_label("Password").fill(PASSWORD)
        page.get_by_role("button", name="Log in").click()
        expect(page.get_by_role("heading", level=1)).to_have_text("Writes work")
        yield Overview(view)
        view.close()


def damage(archive: Path) -> None:
    """Overwrite the middle of all backups."""
    files = [path for path in archive.rglob("*") if path.is_file() and path.stat().st_size > 1000]
    assert files
    for path in files:
        content = bytearray(path.read_bytes())
        middle = len(content) // 2
        content[middle : middle + 100] = bytes(100)
        path.write_bytes(content)


class Faults:
    """Ways to harm a cluster. What the docstrings say is in the table."""

    def __init__(self, cluster: Cluster, archive: Path) -> None:
        self.here, self.odd, self.lost = cluster.members
        self._cluster = cluster
        self._archive = archive
        self._token = check_users(self.here, "app", "deploy")
        for user in ("app", "deploy"):
            ask(self.here, "auth/user/grant", {"user": user, "role": "root"}, token=self._token)
        self._numbers = count()
        self._deploy = Client(self.here.endpoint, user="deploy", password=PASSWORD)
        self._deploy.put("/app/config", "x" * 300_000)
        self._usual = Work(
            cluster,
            "deploy",
            lambda db: db.put(f"/prod/{next(self._numbers) % 50}", "x"),
            pause=0.02,
        )
        self._work: Work | None = None

    def stop(self) -> None:
        """End what goes on."""
        if self._work is not None:
            self._work.end()
        self._work = None

    def close(self) -> None:
        self.stop()
        self._usual.end()
        self._deploy.close()

    def backup(self) -> Any:
        """What the member says that takes the backups."""
        reports = ask(self.here, "insight/backups", token=self._token)["reports"]
        return next((one for one in reports if one.get("taking")), {})

    def deletes(self) -> None:
        """a user deletes 50 keys"""
        self._deploy.delete(prefix="/prod/")

    def leases(self) -> None:
        """a lock is taken for ten minutes"""
        self._deploy.put("/locks/deploy", "mine", ttl=600)

    def floods(self) -> None:
        """a client reads a value of 300 KB as fast as it can"""
        self._work = Work(self._cluster, "app", lambda db: db.get("/app/config"))

    def grows(self) -> None:
        """a value of 1.4 MB is written"""
        self._deploy.put("/app/sessions/1", "x" * 1_400_000)

    def fills(self) -> None:
        """5 MB a second are written, with a quota of 64 MiB"""
        self._work = Work(
            self._cluster,
            "app",
            lambda db: db.put(f"/large/{next(self._numbers)}", "x" * FILLED),
            pause=0.2,
        )

    def spoils(self) -> None:
        """the backup in the archive is damaged, and a test finds that"""
        damage(self._archive)
        ask(self.here, "insight/backups", {"wish": "TEST"}, token=self._token)
        wait_for(lambda: self.backup().get("damage"), "a test", timeout=300)

    def slows(self) -> None:
        """each write to m2's disk takes 500 ms"""
        self.odd.slow_disk(0.5)

    def fails(self) -> None:
        """m3 is killed"""
        self.lost.kill()

    def fails_too(self) -> None:
        """m2 is killed, too"""
        self.odd.kill()


def ask_about_load(shown: Overview, faults: Faults) -> None:
    """The questions about what clients do."""
    changes = shown.page.locator(".changes li")
    deleted = r"deploy deleted \d+ keys under /prod/"
    shown.asked("What has changed in the last hour?", faults.deletes, (changes, deleted))
    shown.asked("What expires next?", faults.leases, (shown.first("Expires next"), "/locks/deploy"))
    shown.asked("Who sends the most?", faults.floods, (shown.first("Busiest clients"), "app"))
    faults.stop()
    shown.asked("What grows?", faults.grows, (shown.first("Fastest growth"), "/app/sessions/"))


def ask_about_disks(shown: Overview, faults: Faults) -> None:
    """The questions about what is stored."""
    shown.asked(
        "Which one is the odd one, and why?",
        faults.slows,
        (shown.view.row("Members", "m2").locator(".marked"), r"\d+\sms"),
        (shown.to_do, r"m2's disk is slow\..*"),
    )
    faults.odd.slow_disk(0)
    shown.asked("When is it full?", faults.fills, (shown.fact("space"), r"full in \d+\s\w+"))
    faults.stop()
    shown.asked(
        "How old is the last tested backup?",
        faults.spoils,
        (shown.to_do, r"The newest backup cannot be restored\."),
    )


def ask_about_members(shown: Overview, faults: Faults) -> None:
    """The questions about who is left."""
    survives = shown.fact("failures")
    shown.asked(
        "How many more members may fail?", faults.fails, (survives, "Cannot survive a failure")
    )
    faults.lost.restart()
    expect(survives).to_contain_text("Survives one failure")
    expect(shown.to_do).not_to_contain_text("m3 is not responding")
    shown.asked(
        "What should I do now?",
        faults.fails,
        (shown.to_do, r"m3 is not responding\."),
        (shown.to_do, "Start it in the same way as before"),
    )
    shown.asked("Can I write now?", faults.fails_too, (shown.fact("writes"), "Writes are refused"))
    # Whoever has taken the backups may be gone, and what it has said is not.
    expect(shown.page.locator(".facts .backup")).to_contain_text("backup")


def test_ten_questions(tmp_path: Path) -> None:
    need(PROGRAM is not None, "no chromium: apt-get install chromium")
    archive = tmp_path / "archive"
    archive.mkdir()
    settings: Any = {
        "quota_backend_bytes": QUOTA,
        "backup_to": archive.as_uri(),
        "unsafe_no_fsync": False,
    }
    with (
        Factory() as factory,
        factory.cluster(3, **settings) as cluster,
        closing(Faults(cluster, archive)) as faults,
    ):
        wait_for(lambda: faults.backup().get("tested"), "a tested backup", timeout=300)
        with overview(faults.here.url) as shown:
            expect(shown.fact("backup")).to_contain_text("tested")
            try:
                ask_about_load(shown, faults)
                ask_about_disks(shown, faults)
                ask_about_members(shown, faults)
            finally:
                shown.page.screenshot(path=PICTURES / "questions.png", full_page=True)
                shown.write()
        assert len(shown.lines) == 10
        assert not shown.view.complaints
