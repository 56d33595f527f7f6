"""Check that the overview answers ten questions that operators ask during an outage.

The page stays open, and the test measures how long each fault takes to appear on it. The results
are written to ``build/ui/questions.md``.
"""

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

from harness.polling import wait_for
from harness.prerequisites import require_prerequisite
from kvorum import Client
from kvorum.client.errors import Error
from kvorum.testing import Cluster, Factory
from tests.e2e.ui.gateway_client import PASSWORD, call_gateway, enable_auth

pytest.importorskip("playwright", reason="Playwright is missing: run `make setup`")

from playwright.sync_api import Locator, expect

from harness.dashboard.browser import CHROMIUM_PATH, SCREENSHOT_DIR, DashboardTab, launch_chromium

QUOTA_BYTES: Final = 64 << 20
FILL_VALUE_BYTES: Final = 1 << 20
"""The size of each value used to fill the database. Five of these are written per second."""


class PeriodicClientThread:
    """A thread that calls ``step`` every ``interval`` seconds with a client that is logged in as
    ``user``. Client errors are ignored."""

    def __init__(
        self,
        cluster: Cluster,
        user: str,
        step: Callable[[Client], object],
        *,
        interval: float = 0.0,
    ) -> None:
        self._client = Client(cluster.endpoints, user=user, password=PASSWORD)
        self._step = step
        self._interval = interval
        self._stopped = threading.Event()
        self._thread = threading.Thread(target=self._run)
        self._thread.start()

    def _run(self) -> None:
        while not self._stopped.wait(self._interval):
            with suppress(Error):
                self._step(self._client)

    def stop(self) -> None:
        self._stopped.set()
        self._thread.join()
        self._client.close()


class OverviewPage:
    """Wraps the dashboard's overview page, and records how long each fault takes to appear on
    it."""

    def __init__(self, tab: DashboardTab) -> None:
        self.tab = tab
        self.page = tab.page
        self.report_rows: list[str] = []

    def find_fact(self, name: str) -> Locator:
        """Return the named item in the summary line at the top of the page."""
        return self.page.locator(f".facts .{name}")

    def find_first_row(self, table: str) -> Locator:
        """Return the first row of a table."""
        return self.page.locator(f'table[aria-label="{table}"] tbody tr').first

    @property
    def findings(self) -> Locator:
        return self.page.locator(".do-now .findings")

    def measure_detection(
        self, question: str, inject: Callable[[], object], *expected: tuple[Locator, str]
    ) -> None:
        """Inject a fault, and record how long it takes until each locator shows its expected text.

        The expected text must not appear before the fault is injected. The report uses the
        docstring of ``inject`` as the description of the fault.
        """
        for locator, pattern in expected:
            expect(locator.filter(has_text=re.compile(pattern))).to_have_count(0)
        inject()
        started_at = monotonic()
        texts = []
        for locator, pattern in expected:
            matches = locator.filter(has_text=re.compile(pattern))
            expect(matches.first).to_be_visible()
            match = re.search(pattern, matches.first.inner_text())
            texts.append(match[0] if match else pattern)
        seconds = monotonic() - started_at
        self.report_rows.append(
            f"| {question} | {inject.__doc__} | {'; '.join(texts)} | {seconds:.1f} |"
        )

    def write_report(self) -> None:
        header = "| question | fault | answer | seconds |\n| --- | --- | --- | --- |"
        table = "\n".join([header, *self.report_rows]) + "\n"
        (SCREENSHOT_DIR / "questions.md").write_text(table)
        print(f"\n{table}")


@contextmanager
def open_overview(url: str) -> Iterator[OverviewPage]:
    """Open a member's overview page, and log in as root."""
    SCREENSHOT_DIR.mkdir(parents=True, exist_ok=True)
    with launch_chromium() as browser:
        tab = DashboardTab(browser, url)
        page = tab.open()
        tab.log_in("root", PASSWORD)
        expect(page.get_by_role("heading", level=1)).to_have_text("Writes work")
        yield OverviewPage(tab)
        tab.close()


def corrupt_archive(archive: Path) -> None:
    """Overwrite some bytes in the middle of each backup file."""
    files = [path for path in archive.rglob("*") if path.is_file() and path.stat().st_size > 1000]
    assert files
    for path in files:
        content = bytearray(path.read_bytes())
        middle = len(content) // 2
        content[middle : middle + 100] = bytes(100)
        path.write_bytes(content)


class FaultInjector:
    """Injects faults into a cluster. The docstrings of the fault methods appear in the report."""

    def __init__(self, cluster: Cluster, archive: Path) -> None:
        self.healthy_member, self.slow_member, self.killed_member = cluster.members
        self._cluster = cluster
        self._archive = archive
        self._token = enable_auth(self.healthy_member, "app", "deploy")
        for user in ("app", "deploy"):
            call_gateway(
                self.healthy_member,
                "auth/user/grant",
                {"user": user, "role": "root"},
                token=self._token,
            )
        self._counter = count()
        self._deploy_client = Client(self.healthy_member.endpoint, user="deploy", password=PASSWORD)
        self._deploy_client.put("/app/config", "x" * 300_000)
        self._baseline_worker = PeriodicClientThread(
            cluster,
            "deploy",
            lambda db: db.put(f"/prod/{next(self._counter) % 50}", "x"),
            interval=0.02,
        )
        self._fault_worker: PeriodicClientThread | None = None

    def stop_extra_load(self) -> None:
        """Stop the workload that the last fault started, if any."""
        if self._fault_worker is not None:
            self._fault_worker.stop()
        self._fault_worker = None

    def close(self) -> None:
        self.stop_extra_load()
        self._baseline_worker.stop()
        self._deploy_client.close()

    def get_backup_report(self) -> Any:
        """Return the backup status from the member that is responsible for taking backups."""
        reports = call_gateway(self.healthy_member, "insight/backups", token=self._token)["reports"]
        return next((report for report in reports if report.get("taking")), {})

    def delete_keys(self) -> None:
        """Delete 50 keys."""
        self._deploy_client.delete(prefix="/prod/")

    def put_leased_key(self) -> None:
        """Take a lock for ten minutes."""
        self._deploy_client.put("/locks/deploy", "mine", ttl=600)

    def flood_with_reads(self) -> None:
        """Read a 300 KB value repeatedly, as fast as possible."""
        self._fault_worker = PeriodicClientThread(
            self._cluster, "app", lambda db: db.get("/app/config")
        )

    def put_large_value(self) -> None:
        """Write a 1.4 MB value."""
        self._deploy_client.put("/app/sessions/1", "x" * 1_400_000)

    def fill_database(self) -> None:
        """Write 5 MB per second, with a quota of 64 MiB."""
        self._fault_worker = PeriodicClientThread(
            self._cluster,
            "app",
            lambda db: db.put(f"/large/{next(self._counter)}", "x" * FILL_VALUE_BYTES),
            interval=0.2,
        )

    def corrupt_backups(self) -> None:
        """Corrupt the archived backup, and run a backup test."""
        corrupt_archive(self._archive)
        call_gateway(self.healthy_member, "insight/backups", {"wish": "TEST"}, token=self._token)

    def slow_down_disk(self) -> None:
        """Delay each write to m2's disk by 500 ms."""
        self.slow_member.slow_disk(0.5)

    def kill_member(self) -> None:
        """Kill m3."""
        self.killed_member.kill()

    def kill_another_member(self) -> None:
        """Kill m2 as well."""
        self.slow_member.kill()


def check_workload_diagnosis(overview: OverviewPage, faults: FaultInjector) -> None:
    """Check that the overview reports client activity."""
    changes = overview.page.locator(".changes li")
    deleted = r"deploy deleted \d+ keys under /prod/"
    overview.measure_detection(
        "What has changed in the last hour?", faults.delete_keys, (changes, deleted)
    )
    overview.measure_detection(
        "What expires next?",
        faults.put_leased_key,
        (overview.find_first_row("Expires next"), "/locks/deploy"),
    )
    overview.measure_detection(
        "Which client is the busiest?",
        faults.flood_with_reads,
        (overview.find_first_row("Busiest clients"), "app"),
    )
    faults.stop_extra_load()
    overview.measure_detection(
        "What is growing?",
        faults.put_large_value,
        (overview.find_first_row("Fastest growth"), "/app/sessions/"),
    )


def check_storage_diagnosis(overview: OverviewPage, faults: FaultInjector) -> None:
    """Check that the overview reports a slow disk, a database that is filling up, and a corrupt
    backup."""
    overview.measure_detection(
        "Which member is the outlier, and why?",
        faults.slow_down_disk,
        (overview.tab.find_row("Members", "m2").locator(".marked"), r"\d+\sms"),
        (overview.findings, r"m2's disk is slow\..*"),
    )
    faults.slow_member.slow_disk(0)
    overview.measure_detection(
        "When will the database be full?",
        faults.fill_database,
        (overview.find_fact("space"), r"full in \d+\s\w+"),
    )
    faults.stop_extra_load()
    overview.measure_detection(
        "How old is the last tested backup?",
        faults.corrupt_backups,
        # A new full backup can end the finding before the page shows it, but the event stays.
        (overview.page.locator(".changes li"), "The newest backup cannot be restored"),
    )


def check_quorum_diagnosis(overview: OverviewPage, faults: FaultInjector) -> None:
    """Check that the overview reports failed members and the loss of quorum."""
    fault_tolerance = overview.find_fact("failures")
    overview.measure_detection(
        "How many more members may fail?",
        faults.kill_member,
        (fault_tolerance, "Cannot survive a failure"),
    )
    faults.killed_member.restart()
    expect(fault_tolerance).to_contain_text("Survives one failure")
    expect(overview.findings).not_to_contain_text("m3 is not responding")
    overview.measure_detection(
        "What should I do now?",
        faults.kill_member,
        (overview.findings, r"m3 is not responding\."),
        (overview.findings, "Start it in the same way as before"),
    )
    overview.measure_detection(
        "Can I write now?",
        faults.kill_another_member,
        (overview.find_fact("writes"), "Writes are refused"),
    )
    # The backup status must stay visible even if the member that took the backups is down.
    expect(overview.page.locator(".facts .backup")).to_contain_text("backup")


def test_overview_answers_ten_outage_questions(tmp_path: Path) -> None:
    require_prerequisite(
        CHROMIUM_PATH is not None, "Chromium is missing: apt-get install chromium-headless-shell"
    )
    archive = tmp_path / "archive"
    archive.mkdir()
    settings: Any = {
        "quota_backend_bytes": QUOTA_BYTES,
        "backup_to": archive.as_uri(),
        "unsafe_no_fsync": False,
    }
    with (
        Factory() as factory,
        factory.cluster(3, **settings) as cluster,
        closing(FaultInjector(cluster, archive)) as faults,
    ):
        wait_for(lambda: faults.get_backup_report().get("tested"), "tested backup", timeout=300)
        with open_overview(faults.healthy_member.url) as overview:
            expect(overview.find_fact("backup")).to_contain_text("tested")
            try:
                check_workload_diagnosis(overview, faults)
                check_storage_diagnosis(overview, faults)
                check_quorum_diagnosis(overview, faults)
            finally:
                overview.page.screenshot(path=SCREENSHOT_DIR / "questions.png", full_page=True)
                overview.write_report()
        assert len(overview.report_rows) == 10
        assert not overview.tab.errors
