"""Run these tests with `pytest`, or in parallel with `pytest -n 2`."""

import time
from concurrent.futures import ThreadPoolExecutor

from django.core.management import call_command
from django.test import Client

from mysite.jobs import write_reports
from mysite.store import db


def wait_until(condition):
    deadline = time.monotonic() + 60
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(0.05)


def test_application_becomes_ready():
    wait_until(lambda: Client().get("/readyz").status_code == 200)


def test_no_ticket_is_sold_twice():
    db.delete("sold")
    with ThreadPoolExecutor(4) as pool:
        tickets = pool.map(lambda _: Client().post("/tickets").json()["ticket"], range(12))
    assert sorted(tickets) == list(range(1, 13))


def test_receipt_is_ordered_only_once_a_minute():
    with ThreadPoolExecutor(4) as pool:
        codes = pool.map(lambda _: Client().post("/tickets/1/receipt").status_code, range(4))
    assert sorted(codes) == [200, 429, 429, 429]


def test_command_changes_the_banner():
    call_command("set_banner", "Sale")
    wait_until(lambda: Client().get("/").json()["banner"] == "Sale")


def test_job_reports_the_sales():
    db.put("sold", "7")
    job = db.run_as_leader("reports", write_reports)
    wait_until(lambda: Client().get("/").json()["report"].startswith("7 sold"))
    job.stop()
