"""The kinds of data that outlive a release, and the newest version of each.

To change a format, raise its version, keep reading the earlier one or convert it in
`kvorum._hosting.upgrade`, and add a sample to ``tests/stored/``.
"""

from __future__ import annotations

from typing import Final, NamedTuple

from kvorum._common.shell_commands import format_command


class StoredFormat(NamedTuple):
    name: str
    version: int


LOG: Final = StoredFormat("log", 1)
SNAPSHOT: Final = StoredFormat("snapshot", 1)
DATABASE: Final = StoredFormat("database", 3)
UP_DIRECTORY: Final = StoredFormat("up", 1)
JOIN_DIRECTORY: Final = StoredFormat("join", 2)
LOCAL_DIRECTORY: Final = StoredFormat("local", 2)

ARCHIVE: Final = StoredFormat("archive", 5)

EXPORT: Final = StoredFormat("export", 1)
QUEUE: Final = StoredFormat("queue", 4)
RATE_LIMITER: Final = StoredFormat("rate-limiter", 2)
COUNTER: Final = StoredFormat("counter", 1)
EVERY: Final = StoredFormat("every", 2)
TYPED_VALUES: Final = StoredFormat("typed-values", 2)
APSCHEDULER: Final = StoredFormat("apscheduler", 2)
BEAT: Final = StoredFormat("beat", 2)
DATABASE_BEAT: Final = StoredFormat("database-beat", 1)
CELERY: Final = StoredFormat("celery", 4)
DJANGO_CACHE: Final = StoredFormat("django-cache", 1)
LARGE_VALUES: Final = StoredFormat("large-values", 1)


def describe_earlier(what: str, location: str) -> str:
    """Return the error for data that must be converted. ``location`` is a path or a URL."""
    command = format_command("kvorumutl", "upgrade", location)
    return f"{what} is from an earlier release of Kvorum. To convert it, run: {command}"


def describe_later(what: str) -> str:
    """Return the error for data that this release must not touch."""
    return f"{what} is from a later release of Kvorum, and was left as it is: upgrade Kvorum"
