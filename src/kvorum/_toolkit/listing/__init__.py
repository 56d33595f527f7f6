"""Lists the tasks of a Celery queue or the jobs of a `Queue`, and deletes or retries one of them.

A listing does no I/O. It yields the ranges that it needs (see `reads`), so the same code serves the
client and a member's sidecar. This package does not import Celery, and is not public.
"""
