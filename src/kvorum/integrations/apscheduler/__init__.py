"""A job store that many APScheduler 3 schedulers share. See docs/integrations/apscheduler.md."""

from kvorum.integrations.apscheduler.job_store import KvorumJobStore

__all__ = ["KvorumJobStore"]
