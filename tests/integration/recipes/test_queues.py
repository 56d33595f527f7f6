"""A queue delivers every job, in order, to one worker at a time."""

from __future__ import annotations

import asyncio
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext, suppress
from itertools import chain
from unittest.mock import patch

import pytest

from harness.async_runner import async_test
from harness.member_process import MemberProcess
from harness.parallel_clients import run_clients_in_tasks, run_clients_in_threads
from harness.polling import HANG_SECONDS, wait_for
from kvorum import AsyncClient, Client, InvalidRequest, LeaseLost, Put
from kvorum._wire.pb import etcdserverpb as pb
from kvorum.client.internal import send as send_rpc
from kvorum.client.plan import RpcAttemptStep
from kvorum.client.rpc_methods import TIME_TO_LIVE
from kvorum.recipes import AsyncQueue, Job, Queue
from kvorum.testing import Factory

pytestmark = pytest.mark.realtime

JOBS = [str(number) for number in range(30)]
STOP_JOB = "stop"


def test_each_job_is_processed_once(store: MemberProcess, db: Client, name: str) -> None:
    """Some jobs arrive while the workers are waiting, so a missed wakeup would cause a timeout."""
    queue = Queue(db, name)

    def run_worker(db: Client, _: int) -> list[str]:
        queue = Queue(db, name)
        processed: list[str] = []
        while STOP_JOB not in processed:
            with queue.take(timeout=HANG_SECONDS) as job:
                assert job.attempt == 1
                processed.append(job.text)
        return processed[:-1]

    with ThreadPoolExecutor(1) as pool:
        workers = pool.submit(run_clients_in_threads, store.endpoint, run_worker, range(3))
        assert queue.put_many(JOBS[:10]) == 10
        for job in JOBS[10:]:
            queue.put(job)
        wait_for(lambda: queue.count() == 0, "empty queue", timeout=HANG_SECONDS)
        queue.put_many([STOP_JOB] * 3)
        processed = workers.result()
    assert sorted(chain(*processed), key=int) == JOBS
    assert [entry.key for entry in db.range(prefix=f"{name}/")] == [f"{name}/fence"]


def test_each_job_is_processed_once_async(store: MemberProcess, name: str) -> None:
    async def run_worker(db: AsyncClient, number: int) -> None:
        queue = AsyncQueue(db, name)
        if number == 0:
            for job in JOBS:
                await queue.put(job)
            await asyncio.to_thread(wait_for, lambda: len(processed) >= len(JOBS), "last job")
            await queue.put_many([STOP_JOB] * 3)
            return
        while True:
            async with queue.take(timeout=HANG_SECONDS) as job:
                if job.text == STOP_JOB:
                    return
                processed.append(job.text)

    processed: list[str] = []
    run_clients_in_tasks(store.endpoint, run_worker, range(4))
    assert sorted(processed, key=int) == JOBS


def test_jobs_are_taken_in_fifo_order(store: MemberProcess, db: Client, name: str) -> None:
    """Jobs stay in order even if they are added by different clients."""
    with Client(store.endpoint) as other:
        for client, job in zip([db, other] * 5, JOBS[:10], strict=True):
            Queue(client, name).put(job)
    queue = Queue(db, name)
    assert queue.count() == 10
    for expected in JOBS[:10]:
        with queue.take(timeout=0) as job:
            assert job.text == expected
    with pytest.raises(TimeoutError), queue.take(timeout=0):
        raise AssertionError


def test_put_many_splits_jobs_across_transactions(kvorum_factory: Factory) -> None:
    jobs = [b"%d" % number for number in range(300)] + [bytes(600_000)] * 3
    with kvorum_factory.member(max_txn_ops=50) as member, Client(member.endpoint) as db:
        assert Queue(db, "a").put_many(jobs) == len(jobs)
        assert [entry.value for entry in db.range(prefix="a/jobs/")] == jobs


def test_failed_job_is_redelivered(db: Client, name: str) -> None:
    """A worker that is already waiting receives the job."""
    queue = Queue(db, name)
    queue.put('{"to": "ada"}')
    taken, others_waiting = threading.Event(), threading.Event()

    def fail_job() -> None:
        with queue.take():
            taken.set()
            assert others_waiting.wait(HANG_SECONDS)
            raise ZeroDivisionError

    def process_job() -> tuple[int, str]:
        with queue.take(timeout=HANG_SECONDS) as job:
            return job.attempt, job.json()["to"]

    with ThreadPoolExecutor(2) as pool:
        failing = pool.submit(fail_job)
        assert taken.wait(HANG_SECONDS)
        idle = pool.submit(process_job)
        with pytest.raises(TimeoutError), queue.take(timeout=0.3):
            raise AssertionError
        others_waiting.set()
        with pytest.raises(ZeroDivisionError):
            failing.result()
        assert idle.result() == (2, "ada")
    assert queue.count() == 0


def test_worker_that_lost_its_claim_is_fenced(db: Client, name: str) -> None:
    """Another worker completes the job after the first worker's claim is deleted."""
    queue = Queue(db, name)
    queue.put("mail")

    def finish_after_losing_claim() -> None:
        with queue.take() as job:
            db.delete(prefix=f"{name}/taken/")
            with queue.take(timeout=0) as retry:
                assert retry.attempt == 2
                assert retry.token > job.token
                assert not db.commit(Put("result", "late"), when=job)
                assert db.commit(Put("result", "good"), when=retry.entry)

    with pytest.raises(LeaseLost):
        finish_after_losing_claim()
    assert queue.count() == 0


def fail_next_job(queue: Queue[bytes]) -> Job[bytes]:
    with suppress(ZeroDivisionError), queue.take(timeout=HANG_SECONDS) as job:
        raise ZeroDivisionError
    return job


def interrupt_next_job(queue: Queue[bytes]) -> Job[bytes]:
    """For other workers, this is the same as a crash."""
    with suppress(KeyboardInterrupt), queue.take(timeout=0) as job:
        raise KeyboardInterrupt
    return job


def test_only_the_first_interruption_is_retried_at_once(db: Client, name: str) -> None:
    queue = Queue(db, name, retry_delay=100)
    id, _ = queue.put("bad"), queue.put("good")
    assert [interrupt_next_job(queue).id for _ in range(2)] == [id, id]
    with queue.take(timeout=0) as job:
        assert job.text == "good"
    for attempt, delay in [(3, 200), (4, 400)]:
        with pytest.raises(TimeoutError), queue.take(timeout=0):
            raise AssertionError
        assert db.delete(prefix=f"{name}/timers/{delay}/") == 1
        assert interrupt_next_job(queue).attempt == attempt


@pytest.mark.parametrize("is_sent", [False, True])
def test_job_that_has_not_started_is_not_charged(db: Client, name: str, is_sent: bool) -> None:
    def interrupt_claim(step: RpcAttemptStep) -> object:
        if b"/taken/0" not in step.message:
            return send(step)
        del db._transport._send
        if is_sent:
            send(step)
        raise KeyboardInterrupt

    queue, send = Queue(db, name, max_attempts=1), db._transport._send
    id, _ = queue.put("first"), queue.put("second")
    for _ in range(3):
        db._transport._send = interrupt_claim
        with pytest.raises(KeyboardInterrupt), queue.take():
            raise AssertionError
    with queue.take(timeout=0) as job:
        assert (job.id, job.text, job.attempt) == (id, "first", 1)


@pytest.mark.parametrize("event", ["nothing", "check", "write", "cancellation", "takeover"])
@async_test
async def test_late_success_counts_unless_the_block_knew(
    store: MemberProcess, db: Client, name: str, event: str
) -> None:
    async def succeed_late() -> None:
        async with AsyncQueue(other, name).take(ttl=1) as job:
            wait_for(lambda: not db.count(prefix=f"{name}/taken/"), "expiry")  # blocks the loop
            if event == "check":
                assert not job.held
            elif event == "write":
                job.lease.set_expiry(float("inf"))  # as if somebody had revoked it
                with pytest.raises(LeaseLost):
                    db.put(f"{name}-result", "", lease=job.lease)
            elif event == "cancellation":
                with suppress(asyncio.CancelledError):
                    await asyncio.sleep(HANG_SECONDS)
            elif event == "takeover":
                interrupt_next_job(queue)

    queue = Queue(db, name)
    queue.put("slow")
    async with AsyncClient(store.endpoint) as other:
        with nullcontext() if event == "nothing" else pytest.raises(LeaseLost):
            await succeed_late()
    assert queue.count() == (event != "nothing")


def test_workers_that_do_not_respond_are_passed_over(db: Client, name: str) -> None:
    db.put_many({f"{name}/waiting/{number:016x}-1": "" for number in range(2)})
    with ThreadPoolExecutor(1) as pool:
        worker = pool.submit(fail_next_job, Queue(db, name))
        wait_for(lambda: db.count(prefix=f"{name}/waiting/") == 3, "the idle worker")
        assert Queue(db, name).put("mail") == worker.result().id


def test_failed_job_waits_while_others_proceed(db: Client, name: str) -> None:
    queue = Queue(db, name, retry_delay=1000)
    queue.put_many(["bad", "good"])
    first = fail_next_job(queue)
    with queue.take(timeout=0) as job:
        assert job.text == "good"
    for attempt, delay in [(2, 1000), (3, 2000), (4, 3600)]:
        with pytest.raises(TimeoutError), queue.take(timeout=0):
            raise AssertionError
        assert queue.count() == 1
        assert db.delete(prefix=f"{name}/timers/{delay}/") == 1
        job = fail_next_job(queue)
        assert (job.id, job.text, job.attempt) == (first.id, "bad", attempt)


def test_job_is_set_aside_and_put_back(
    db: Client, name: str, caplog: pytest.LogCaptureFixture
) -> None:
    queue = Queue(db, name, max_attempts=2, retry_delay=0)
    queue.put_many(["raises", "crashes"])
    first = fail_next_job(queue)
    for _ in range(2):
        interrupt_next_job(queue)
    assert fail_next_job(queue).attempt == 2
    assert [entry.text for entry in queue.failed().values()] == ["raises", "crashes"]
    errors = [record for record in caplog.records if "has set aside" in record.getMessage()]
    assert [(one.levelname, bool(one.exc_info)) for one in errors] == [
        ("ERROR", False),
        ("ERROR", True),
    ]
    assert queue.count() == 0
    assert queue.requeue(first.id)
    assert not queue.requeue(first.id)
    with queue.take(timeout=0) as job:
        assert (job.id, job.attempt) == (first.id, 1)


def test_workers_read_only_the_first_delayed_jobs(db: Client, name: str) -> None:
    """The only due job has the delay that comes last."""
    id = f"{0:016x}-{0:016x}-{0:08x}"
    for delay in (10, 20):
        for batch in range(4):
            keys = [f"{delay}/{batch:08x}{number:08x}_{id}.1" for number in range(60)]
            kinds = "jobs-delayed", "timers"
            db.commit(*(Put(f"{name}/{kind}/{key}", "") for kind in kinds for key in keys))
    db.put(f"{name}/jobs-delayed/40/{0:016x}_{id}.3", "")
    session = db._view.session
    with patch.object(session, "call", wraps=session.call) as call, Queue(db, name).take() as job:
        assert (job.id, job.attempt) == (id, 4)
    assert call.call_count < 30


def test_largest_job_can_be_retried(db: Client, name: str) -> None:
    queue = Queue(db, name, retry_delay=0)
    for size in range(3 << 19, 0, -200):
        with suppress(InvalidRequest):
            queue.put(bytes(size))
            break
    assert [fail_next_job(queue).attempt for _ in range(2)] == [1, 2]
    db.delete(prefix=f"{name}/")


def test_only_a_lease_that_may_have_keys_is_revoked_before_the_block_ends(
    db: Client, name: str
) -> None:
    def exists(lease: int) -> bool:
        return send_rpc(db, TIME_TO_LIVE, pb.LeaseTimeToLiveRequest(ID=lease)).TTL > 0

    queue = Queue(db, name)
    queue.put_many(JOBS)
    for _ in JOBS[1:]:
        with queue.take() as job:
            db.put(f"{name}-progress", "", lease=job.lease)
        assert db.get(f"{name}-progress") is None
    with queue.take(ttl=3600):
        [marker] = db.range(prefix=f"{name}/taken/")
    wait_for(lambda: not exists(marker.lease), "the release of the empty lease")
