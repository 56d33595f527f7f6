"""A setting that changes in all workers without a restart."""

from dataclasses import dataclass

from kvorum.integrations.settings import live
from mysite.store import db


@dataclass(frozen=True)
class Banner:
    text: str = "Welcome"


banner = live(db, "banner", Banner, default=Banner()).acquire()
