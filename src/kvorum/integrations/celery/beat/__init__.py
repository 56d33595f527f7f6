"""A scheduler for Celery beat with failover.

It keeps no state of its own. A due time depends only on the entry and its last recorded run, so
every leader computes the same task ID. A record is written only if the leadership, the entry and
the previous record are unchanged, and a random value in it tells whether a write with a lost
response was applied. After any other error, the leader steps down, and the next term starts from
the store.

Custom schedules are the exception, because only their ``is_due`` knows when they are due. So for at
least once, its answer is recorded before the run is sent.

The leader calls `Lease.heartbeat` between steps, so a leader that hangs loses its lease.

The modules ``database_*`` run django-celery-beat's scheduler in the same election.
"""
