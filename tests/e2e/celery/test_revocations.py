"""A revoked task never starts, whatever Celery's workers remember."""

from __future__ import annotations

import pytest

from harness.polling import HANG_SECONDS, wait_for
from tests.e2e.celery.workers import SiteFactory, stop_warmly


@pytest.mark.parametrize("pool", ["prefork", "solo"])
def test_revoked_tasks_never_start(make_site: SiteFactory, pool: str) -> None:
    """This worker remembers only one ID, and receives no commands."""
    site = make_site(worker_enable_remote_control=False)
    site.machine.env["CELERY_WORKER_REVOKES_MAX"] = "1"

    def send_stamped(name: str, batch: object) -> object:
        task = site.app.signature("tasks.work", (0, name))
        task.stamp(batch=batch)
        return task.delay()

    revoked = [site.send("work", 0, "revoked", countdown=delay) for delay in (None, 86_400)]
    revoked.append(site.send("unknown"))
    site.app.control.revoke([result.id for result in revoked])
    revoked += [send_stamped("revoked", batch) for batch in (1, [2, 1])]
    site.app.control.revoke_by_stamped_headers({"batch": 1})
    site.db.put("revoked/stamp/batch/3", "1")  # its window has ended
    send_stamped("kept", 2), send_stamped("kept", 3)
    worker = site.start_worker(f"--pool={pool}", "--concurrency=1")
    site.wait_until_drained()
    wait_for(lambda: not site.db.get("revoked/stamp/batch/3"), "the cleanup")

    if pool == "prefork":
        running = site.send("hold", "running")
        prefetched = [site.send("work", 0, "revoked") for _ in range(3)]
        wait_for(lambda: site.db.count(prefix="claims/") == 4, "the claims")
        site.app.control.revoke([result.id for result in prefetched])
        wait_for(lambda: site.list_starts("running"), "the first task")
        (site.machine.directory / "released").touch()
        running.get(HANG_SECONDS)
        site.wait_until_drained()
        revoked += prefetched
    stop_warmly(worker)
    assert (site.list_starts("revoked"), len(site.list_starts("kept"))) == ([], 2)
    assert [result.state for result in revoked].count("REVOKED") >= len(revoked) - 1  # unknown
