"""The keys below ``celery/beat/``, which all applications in a store share.

- ``leaders/APP/``: the election of an application.
- ``entries/NAME``, ``authors/NAME``: a stored entry, and the application that has stored it.
- ``disabled/NAME``: exists while entries with this name are disabled.
- ``runs/NAME``: the `RunRecord` of an entry.
- ``more_runs/NAME/NUMBER``: the same, if applications have different entries with one name.
- ``database_runs/APP/NAME/ID``: the last run of a row of django-celery-beat. It expires.
- ``fence``, ``fence-receipt``: see `kvorum._toolkit.once`. They belong to no entry.
- ``format``: see `kvorum.client.format_marker`.
"""

from __future__ import annotations

import json
from collections.abc import Iterable
from typing import Any, Final, NamedTuple
from urllib.parse import quote, unquote
from uuid import uuid4

from kvorum._common.stored_formats import BEAT
from kvorum._toolkit.lowlevel import parse_json
from kvorum._toolkit.once import Fence

PREFIX: Final = "beat/"
DISABLED: Final = "disabled"
"""The rule of an entry that is disabled, or was removed."""
STORED_SCHEDULE: Final = "the stored schedule"
"""How errors refer to all of the keys."""
VERSION: Final = BEAT.version
"""Records of version 1 have no version, application or fingerprint."""
ELECTIONS: Final = "leaders/"
FENCE: Final = Fence("fence")


class RunRecord(NamedTuple):
    """An entry's last run. The default stands for a record that cannot be read."""

    due: int = 0
    rule: Any = None
    pending: int = 0
    app: str | None = None
    """The application that sends the entry, or did so last."""
    fingerprint: str | None = None
    """Identifies the entry apart from its application. None once it has been removed."""
    version: int = VERSION

    @classmethod
    def parse(cls, raw: bytes) -> RunRecord:
        try:
            fields = parse_json(raw)
            version = int(fields.get("version", 1))
            if version > VERSION:
                return cls(version=version)
            run = fields.get("hidden", fields)  # as 1.0.0rc1 has stored it beside older beats
            return cls(
                due=int(run["due"]),
                rule=run["rule"],
                pending=int(run.get("pending", 0)),
                app=fields.get("app"),
                fingerprint=fields.get("fingerprint"),
            )
        except Exception:
            return cls()

    def encode(self) -> str:
        run: dict[str, Any] = {"due": self.due, "rule": self.rule}
        if self.pending:
            run["pending"] = self.pending
        owner = {"app": self.app, "fingerprint": self.fingerprint}
        # The random part identifies this write, if its response is lost.
        return json.dumps(run | owner | {"version": VERSION, "write": uuid4().hex})


def get_app_name(app: Any) -> str:
    return str(app.main or "__main__")


def get_election(app_name: str) -> str:
    return ELECTIONS + quote(app_name, safe="")


def find_running_apps(keys: Iterable[str]) -> set[str]:
    """Return the applications that have a beat in their election."""
    return {unquote(key.split("/")[1]) for key in keys if key.startswith(ELECTIONS)}


def get_record_key(name: str, number: int) -> str:
    return f"more_runs/{name}/{number}" if number else f"runs/{name}"


def get_database_prefix(app_name: str) -> str:
    return f"database_runs/{quote(app_name, safe='')}/"


def get_entry_name(key: str) -> str | None:
    """Return the name of the entry that a key is about, if any."""
    kind, _, rest = key.partition("/")
    if kind == "more_runs":
        return rest.rpartition("/")[0]
    return rest if kind in ("entries", "authors", "disabled", "runs") else None
