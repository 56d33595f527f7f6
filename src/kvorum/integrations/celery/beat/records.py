"""The keys below ``celery/beat/``, which all applications in a store share.

- ``leaders/APP/``: the election of an application.
- ``leader/``: the election of *legacy* beats, which know only one application. Their leader sends
  all stored entries, and marks each record whose name it does not know as disabled.
- ``entries/NAME``, ``authors/NAME``: a stored entry, and the application that has stored it.
- ``disabled/NAME``: exists while entries with this name are disabled.
- ``runs/NAME``: the `RunRecord` of an entry.
- ``more_runs/NAME/NUMBER``: the same, if applications have different entries with one name.
- ``format``: see `kvorum.client.format_marker`.
"""

from __future__ import annotations

import json
from typing import Any, Final, NamedTuple
from urllib.parse import quote, unquote
from uuid import uuid4

from kvorum._toolkit.lowlevel import parse_json
from kvorum.common.stored_formats import BEAT

PREFIX: Final = "beat/"
DISABLED: Final = "disabled"
"""The rule of an entry that is disabled, or was removed."""
STORED_SCHEDULE: Final = "the stored schedule"
"""How errors refer to all of the keys."""
VERSION: Final = BEAT.version
"""Records of version 1 have no version, application or fingerprint."""
ELECTIONS: Final = "leaders/"
LEGACY_ELECTION: Final = "leader/"


class RunRecord(NamedTuple):
    """An entry's last run. The default stands for a record that cannot be read."""

    due: int = 0
    rule: Any = None
    pending: int = 0
    app: str | None = None
    """The application that sends the entry, or did so last."""
    fingerprint: str | None = None
    """Identifies the entry apart from its application. None once it has been removed."""
    is_hidden: bool = False
    """Whether legacy beats see the record as disabled. Then they leave it alone, or if they have
    the entry, start it from the present."""
    version: int = VERSION

    @classmethod
    def parse(cls, raw: bytes) -> RunRecord:
        try:
            fields = parse_json(raw)
            version = int(fields.get("version", 1))
            if version > VERSION:
                return cls(version=version)
            run = fields.get("hidden", fields)
            return cls(
                due=int(run["due"]),
                rule=run["rule"],
                pending=int(run.get("pending", 0)),
                app=fields.get("app"),
                fingerprint=fields.get("fingerprint"),
                is_hidden="hidden" in fields,
            )
        except Exception:
            return cls()

    def encode(self, now: int) -> str:
        run: dict[str, Any] = {"due": self.due, "rule": self.rule}
        if self.pending:
            run["pending"] = self.pending
        if self.is_hidden:
            run = {"due": max(self.due, now), "rule": DISABLED, "hidden": run}
        owner = {"app": self.app, "fingerprint": self.fingerprint}
        # The random part identifies this write, if its response is lost.
        return json.dumps(run | owner | {"version": VERSION, "write": uuid4().hex})

    @property
    def is_active_for_legacy_beats(self) -> bool:
        return self.rule != DISABLED and not self.is_hidden


def get_app_name(app: Any) -> str:
    return str(app.main or "__main__")


def get_election(app_name: str) -> str:
    return ELECTIONS + quote(app_name, safe="")


def get_candidate_app(key: str) -> str:
    """Return the application to whose election a key belongs."""
    return unquote(key.split("/")[1])


def get_record_key(name: str, number: int) -> str:
    return f"more_runs/{name}/{number}" if number else f"runs/{name}"


def get_entry_name(key: str) -> str | None:
    """Return the name of the entry that a key is about, if any."""
    kind, _, rest = key.partition("/")
    if kind == "more_runs":
        return rest.rpartition("/")[0]
    return rest if kind in ("entries", "authors", "disabled", "runs") else None
