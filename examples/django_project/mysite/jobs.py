"""Background work that runs in one process at a time."""

import os

from kvorum import Put
from mysite.models import DailyTotal
from mysite.store import db


def write_reports(lead):
    for due in lead.every(1):
        sold = db.get("sold", default="0").text
        DailyTotal.objects.update_or_create(day=due.date(), defaults={"sold": int(sold)})
        # The condition rejects the write if another process has taken over in the meantime.
        db.commit(Put("report", f"{sold} sold, counted by process {os.getpid()}"), when=lead)
