"""Results, with real workers."""

from __future__ import annotations

from pathlib import Path

import pytest
from celery import chord
from celery.exceptions import ChordError
from kombu.exceptions import EncodeError

from harness.member_process import MemberFactory, MemberProcess
from harness.polling import HANG_SECONDS, wait_for
from kvorum import InvalidRequest
from tests.e2e.celery.workers import SiteFactory
from tests.e2e.local.stores import Machine

LIMIT = 32 << 20

ONLY_RESULTS = """
import os
from celery import Celery, signals

app = Celery("only_results", broker="memory://", backend=os.environ["TEST_STORE"])

@signals.worker_ready.connect
def revoke(**_):
    app.backend.mark_as_revoked("task")
    os._exit(0)
"""


@pytest.mark.long
def test_results_at_and_above_the_limit(make_site: SiteFactory, store: MemberProcess) -> None:
    site = make_site(f"etcd://{store.endpoint}/results/")
    site.start_worker()
    assert site.send("repeat", "x", LIMIT).get(HANG_SECONDS) == "x" * LIMIT
    with pytest.raises(EncodeError, match="the limit is 32 MiB"):
        site.send("repeat", "x", LIMIT + 100_000).get(HANG_SECONDS)
    with pytest.raises(InvalidRequest, match="the limit is 32 MiB"):
        site.send("grow", "x" * 40_000).get(HANG_SECONDS)

    def run_chord(*sizes: int) -> object:
        repeat = site.app.signature("tasks.repeat")
        header = [repeat.clone(("x", size)) for size in sizes]
        return chord(header, repeat.clone((1,)), app=site.app)().get(HANG_SECONDS)

    assert run_chord(2_000_000, 1) == ["x" * 2_000_000, "x"]
    # A part's result is too large, or only the callback's message.
    for sizes in ((LIMIT + 100_000, 1), (LIMIT // 2, LIMIT // 2 + 100_000)):
        with pytest.raises((ChordError, EncodeError), match="the limit is 32 MiB"):
            run_chord(*sizes)
    site.wait_until_drained()
    wait_for(lambda: not site.db.count(prefix="parts/chords/"), "the parts to be deleted")


def test_main_process_waits_for_its_backend_through_an_outage(
    machine: Machine, members: MemberFactory, kvorum: Path
) -> None:
    """With another broker and plain settings, Celery imports Kvorum only when it needs a result."""
    member, log = members(kvorum), machine.directory / "worker.log"
    member.start()
    (machine.directory / "only_results.py").write_text(ONLY_RESULTS)
    machine.env |= {"TEST_STORE": f"kvorum://{member.endpoint}/?timeout=0.5", "C_FORCE_ROOT": "1"}
    member.kill()
    with log.open("w") as file:
        command = ["-m", "celery", "-A", "only_results", "worker", "-P", "solo"]
        worker = machine.start(*command, stdout=file, stderr=file)
    wait_for(lambda: "is waiting for a server" in log.read_text(), "the worker to wait")
    member.start()
    assert worker.wait(HANG_SECONDS) == 0
