"""A job that runs on only one host at a time."""

from kvorum import Client, LeaseLost, Put, WaitTimeout


def run_job(fence: int) -> None:
    print("The job is running. Its fencing token for other stores is", fence)


with Client() as db:
    try:
        with db.lock("jobs/nightly", timeout=60) as lock:
            db.put("jobs/running", "host-7", lease=lock)  # deleted when the lock is released
            run_job(fence=lock.token)  # the token increases each time the lock changes hands
            db.commit(Put("jobs/last", "done"), when=lock)
    except WaitTimeout:
        print("another host held the lock for the whole minute")
    except LeaseLost:
        print("the lock was lost while the job was running")
