"""The pages Queues and Leases, with real workers and recipes."""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path
from typing import TYPE_CHECKING

from celery import Celery
from playwright.sync_api import expect

from harness.dashboard.ui_command import run_ui
from kvorum import Client, embed
from kvorum.integrations.celery import configure
from kvorum.integrations.celery.store import get_shared_client
from kvorum.recipes import Partitions, Queue, ReadWriteLock, Semaphore
from kvorum.testing import Member
from tests.e2e.ui.test_ui_command import THIS_PROCESS
from tests.e2e.ui.user_shell import UserShell
from tests.integration.operations.sidecar.insight.task_keys import HOUR, TaskKeys

if TYPE_CHECKING:
    from harness.dashboard.browser import DashboardTab

TabFactory = Callable[..., "DashboardTab"]

WORKER = """
import threading
from celery import Celery
from kvorum.integrations.celery import configure

app = Celery("shop")
configure(app, "data")
app.conf.worker_prefetch_multiplier = 1

@app.task(name="hang")
def hang(secret):
    threading.Event().wait()

@app.task(name="fail")
def fail():
    raise ValueError
"""


def start_worker(stack: ExitStack, directory: Path, name: str) -> None:
    options = "--pool=threads", "--concurrency=2", "--without-mingle", "--without-gossip"
    command = sys.executable, "-m", "celery", "-q", "-A", "shop", "worker", "-n", name, *options
    stack.callback(stack.enter_context(subprocess.Popen(command, cwd=directory)).kill)


def test_backlog_and_workers_of_a_local_store(
    open_tab: TabFactory, tmp_path: Path, axe: str
) -> None:
    (tmp_path / "shop.py").write_text(WORKER)
    with embed.local(tmp_path / "data") as db, Celery(set_as_current=False) as app:
        configure(app, db)
        with ExitStack() as stack:
            stack.callback(get_shared_client(app).close)
            app.send_task("fail")
            for _ in range(38):
                app.send_task("hang", ["secret"])
            Queue(db, "mails").put_many(["secret"] * 7)
            for name in "celery@one", "celery@two":
                start_worker(stack, tmp_path, name)
            tab = open_tab(stack.enter_context(run_ui(KVORUM_DIR=os.fspath(tmp_path / "data"))))
            page = tab.open("#/queues")
            figures = tab.find_row("Queues", "Celery").locator("td")
            expect(figures.filter(has_not_text="s")).to_have_text(
                ["34", "2", "4", "0", "0", "1", "0"]
            )
            expect(tab.find_row("Queues", "mails").locator("td").first).to_have_text("7")
            for name in "celery@one", "celery@two":
                expect(tab.find_row("Workers", name)).to_contain_text("celery: 2 running")
            assert "secret" not in page.content()
            tab.screenshot_and_check("queues-busy", axe)
            tab.open("#/leases")
            expect(page.get_by_text("0 held, 0 waiting")).to_be_visible()
            expect(page.get_by_role("table")).to_have_count(2)


def test_stuck_work_is_found_and_mended(
    open_tab: TabFactory, fresh_member: Member, tmp_path: Path, axe: str
) -> None:
    with Client(fresh_member.url) as db, ExitStack() as stack:
        app, other = TaskKeys(db, "celery/", stack), TaskKeys(db, "shop/", stack)
        app.add("billing", folder="aside", id="<i>poison</i>")
        for _ in range(60):
            app.add("billing", age=HOUR)
        held = [app.add("mail", folder=None) for _ in range(8)]
        app.start_worker("celery@one", ["mail", "reports"], claims=held, running=held[:2])
        claims = [other.add("orders", folder=None)]
        other.start_worker("celery@two", ["orders"], claims=claims, is_dead=True)
        Queue(db, "mails").put_many(["a", "b"])
        with Queue(db, "mails").take(timeout=0):
            pass
        tab = open_tab(fresh_member.url)
        page = tab.open("#/")
        expect(page.get_by_text("No worker serves the queue billing.").first).to_be_visible()
        expect(page.get_by_text("billing has set aside 1 task.").first).to_be_visible()
        tab.screenshot_and_check("overview-queues", axe)

        tab.open("#/queues")
        expect(tab.find_row("Workers", "celery@one")).to_contain_text("2 running, 6 prefetched")
        expect(tab.find_row("Workers", "celery@one")).to_contain_text("reports: idle")
        expect(tab.find_row("Workers", "celery@two")).to_contain_text("has died")
        expect(page.get_by_text("1, and 1 dead")).to_be_visible()
        expect(tab.find_row("Queues", "mails")).to_contain_text("seen")
        tab.screenshot_and_check("queues-stuck", axe)

        tab.find_row("Queues", "billing").get_by_role("link").click()
        expect(tab.find_row("Tasks", "shop.bill")).to_have_count(50)
        page.get_by_role("link", name="Next page").click()
        expect(tab.find_row("Tasks", "shop.bill")).to_have_count(11)
        page.get_by_role("link", name="First page").click()
        tab.find_row("Tasks", "<i>poison</i>").get_by_role("link").click()
        expect(page.get_by_role("link", name="Show arguments")).to_be_visible()
        assert "secret" not in page.content()
        page.get_by_role("link", name="Show arguments").click()
        expect(page.get_by_text("<b>secret</b>")).to_be_visible()
        tab.screenshot_and_check("queue-tasks", axe)
        UserShell(tmp_path).run(page.locator("code", has_text="--delete").inner_text())
        expect(page.get_by_text("The selected task is no longer on this page.")).to_be_visible()

        page.get_by_role("link", name="All queues").click()
        tab.find_row("Queues", "mails").get_by_role("link").click()
        expect(tab.find_row("Jobs", "waiting")).to_have_count(1)


def test_recipes_and_many_locks(open_tab: TabFactory, fresh_member: Member, axe: str) -> None:
    with Client(fresh_member.url) as db, ExitStack() as stack:
        for _ in range(3):
            stack.enter_context(Semaphore(db, "gpus", permits=5).take())
        stack.enter_context(ReadWriteLock(db, "files").read())
        writer = stack.enter_context(db.lease(ttl=600))
        db.put(f"files/write/{writer.id:x}", "", lease=writer)
        db.put(f"services/{writer.id:x}", "10.0.0.1:80", lease=writer)
        stack.enter_context(Partitions(db, "orders", count=4).join()).rebalance()
        tab = open_tab(fresh_member.url)
        page = tab.open("#/leases")
        expect(tab.find_row("Locks", "semaphore of 5").get_by_text(THIS_PROCESS)).to_have_count(3)
        expect(tab.find_row("Locks", "files").locator("td").first).to_contain_text("reads")
        expect(tab.find_row("Locks", "files").locator("td").last).to_contain_text("to write")
        expect(tab.find_row("Locks", "orders")).to_contain_text("has 0\N{EN DASH}3")
        expect(tab.find_row("Other keys", "services/")).to_contain_text("10.0.0.1:80")
        tab.screenshot_and_check("leases-recipes", axe)

        for number in range(147):
            stack.enter_context(db.lock(f"many/{number:03}", ttl=600))
        tab.open("#/leases")
        expect(page.get_by_text("150 held, 1 waiting")).to_be_visible()
        expect(page.get_by_text("100 of 153 are shown")).to_be_visible()
        page.get_by_text("100 of 150 are shown").get_by_role("link").click()
        expect(tab.find_row("Locks", "many/")).to_have_count(147)
        page.get_by_label("Search locks and leases").fill("many/146")
        expect(tab.find_row("Locks", "many/")).to_have_count(1)

        tab.open("#/leases?search=10.0.0.1:80")  # the name of a client
        expect(tab.find_row("Other keys", "services/")).to_have_count(1)
        expect(tab.find_row("Leases", f"{writer.id:x}").first).to_be_visible()
        expect(tab.find_row("Leases", "many/")).to_have_count(0)
