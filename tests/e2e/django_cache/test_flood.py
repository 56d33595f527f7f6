"""New pages without end, in a store with a quota of 48 MiB and an autopilot.

For a long run: ``pytest tests/e2e/django_cache/test_flood.py -s --long --fault-seconds 600``
"""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path
from typing import Final

import pytest

from harness.django_caches import make_url
from harness.member_process import MemberFactory
from harness.polling import HANG_SECONDS
from kvorum import Client
from tests.e2e.celery.workers import SiteFactory
from tests.e2e.django_cache.visits import QUOTA, make_site_script

VISITOR: Final = """
from kvorum._toolkit.space import Level, get_usage

def has_room():
    return get_usage(cache._store._db).get_room(Level.CACHE_LARGE) > 2 << 20

ends_at, number, checked, rounds = time.monotonic() + SECONDS, 0, 0, 0
while time.monotonic() < ends_at:
    # The throttles' own history must fit into their reserve, so they get only a few each second.
    rounds += 1
    assert count_logins(rounds) == 5 and count_logins(1) == 0
    round_ends_at = time.monotonic() + 0.5
    while time.monotonic() < round_ends_at:
        number += 1
        had_room = has_room()
        visit(number)
        if had_room and has_room():
            assert visit(number), f"page {number} is not cached"
            checked += 1
print(f"{number} pages, {checked} of them while the history had room, and {rounds} throttles")
assert checked
"""


@pytest.mark.long
@pytest.mark.timeout(0)
def test_new_pages_leave_throttles_locks_and_tasks_working(
    members: MemberFactory, kvorum: Path, make_site: SiteFactory, pytestconfig: pytest.Config
) -> None:
    """The history is kept for half of the run, which is the default in a run of ten minutes."""
    seconds = pytestconfig.getoption("fault_seconds")
    history = f"--autopilot-min-history={min(max(int(seconds / 2), 1), 300)}s"
    flags = [f"--quota-backend-bytes={QUOTA}", "--autopilot", history]
    member = members(kvorum, flags=flags).start()
    site = make_site(f"etcd://{member.endpoint}/")
    site.start_worker()
    script = f"SECONDS = {seconds}\n{make_site_script(make_url(member.endpoint), 100_000)}{VISITOR}"
    with (
        Client(member.endpoint, timeout=HANG_SECONDS) as db,
        subprocess.Popen([sys.executable, "-c", script]) as visitor,
    ):
        try:
            while is_running(visitor):
                with db.lock("lock", timeout=0):
                    assert site.send("repeat", "a", 3).get(HANG_SECONDS) == "aaa"
        finally:
            visitor.kill()
        assert visitor.returncode == 0
        assert not db.cluster.status()[0].alarms


def is_running(process: subprocess.Popen[bytes]) -> bool:
    try:
        process.wait(2)
    except subprocess.TimeoutExpired:
        return True
    return False
