"""Run a scheduler on one host at a time. To see a failover, run it twice and stop the first."""

import time

from kvorum import Client


def schedule_jobs() -> None:
    print("scheduling")
    time.sleep(1)


with Client() as db, db.lead("scheduler", value="host-7") as lead:  # blocks until elected
    while lead.held:
        schedule_jobs()
