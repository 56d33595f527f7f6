"""``make screenshots``: take the README's pictures of the dashboard, on a real cluster."""

from __future__ import annotations

import math
import random
import time
from concurrent.futures import ThreadPoolExecutor
from threading import Event
from typing import Final

from harness.dashboard.browser import DashboardTab, launch_chromium
from harness.user_project import ROOT
from kvorum import Client
from kvorum.testing import Factory

LOAD_SECONDS: Final = 110
"""Long enough to fill the charts, and for the members to count their keys."""
PREFIXES: Final = ("/sessions/", "/jobs/", "/config/", "/services/")


def main() -> None:
    stop = Event()
    with (
        Factory() as factory,
        factory.cluster(initial_cluster_token="demo", unsafe_no_fsync=False) as cluster,
        ThreadPoolExecutor() as pool,
    ):
        loads = [pool.submit(send_requests, member.url, stop) for member in cluster.members]
        try:
            time.sleep(LOAD_SECONDS)
            take_screenshots(cluster.members[0].url)
        finally:
            stop.set()
        for load in loads:
            load.result()


def send_requests(url: str, stop: Event) -> None:
    """Read and write at a rate that slowly rises and falls."""
    with Client(url) as db:
        while not stop.wait(0.1 + 0.03 * math.sin(time.monotonic() / 10)):
            key = f"{random.choice(PREFIXES)}{random.randrange(200)}"
            if random.random() < 0.3:
                db.put(key, random.randbytes(300).hex())
            else:
                db.get(key)


def take_screenshots(url: str) -> None:
    with launch_chromium() as browser:
        for scheme in ("light", "dark"):
            tab = DashboardTab(browser, url, dark=scheme == "dark")
            tab.page.set_viewport_size({"width": 1400, "height": 810})
            page = tab.open()
            page.wait_for_timeout(25_000)  # loading the page takes CPU time from the members
            assert not tab.errors, tab.errors
            page.screenshot(path=ROOT / "docs" / "assets" / f"dashboard-{scheme}.png")
            tab.close()


if __name__ == "__main__":
    main()
