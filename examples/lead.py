"""Scheduling on one of several hosts, until Ctrl-C. Start this twice, then stop the first one."""

import time

from kvorum import Client


def schedule_jobs() -> None:
    print("scheduling")
    time.sleep(1)


with Client() as db, db.lead("scheduler", value="host-7") as lead:  # waits until it is the leader
    while lead.held:
        schedule_jobs()
