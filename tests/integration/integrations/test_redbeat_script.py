"""The script in docs/integrations/redis.md, with a stand-in for the three names of RedBeat."""

from __future__ import annotations

import sys
from datetime import UTC, datetime
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
from celery import Celery
from celery.schedules import crontab, schedule

from harness.doc_example_runner import extract_doc_examples
from harness.member_process import MemberProcess
from harness.polling import HANG_SECONDS
from harness.user_project import ROOT
from kvorum import Client
from kvorum.integrations.celery import Entries, configure
from kvorum.integrations.celery.store import get_shared_client

pytestmark = pytest.mark.realtime


def make_entry(name: str, **fields: object) -> SimpleNamespace:
    defaults = {
        "task": "mail",
        "schedule": schedule(60),
        "args": None,
        "kwargs": None,
        "options": {},
    }
    state = {"enabled": True, "last_run_at": datetime(2026, 1, 1, tzinfo=UTC)}
    return SimpleNamespace(name=name, **defaults | state | fields)


def test_entries_are_copied(
    shared_server_kvorum: MemberProcess,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    redbeat = Mock()
    redbeat.RedBeatSchedulerEntry.from_key = lambda entry, app: entry
    redbeat.get_redis().zrange.return_value = [
        make_entry("daily", schedule=crontab(0, 7), args=["ada"]),
        make_entry("paused", enabled=False),
        make_entry("static"),
        make_entry("not-json", args=[datetime.now(UTC)]),
    ]
    examples = extract_doc_examples(ROOT / "docs/integrations/redis.md")
    (script,) = (one.text for one in examples if one.text.startswith("# from_redbeat.py"))
    with (
        Client(shared_server_kvorum.endpoint, timeout=HANG_SECONDS) as db,
        Celery("tasks", set_as_current=False) as app,
    ):
        configure(app, db)
        app.conf.beat_schedule = {"static": {"task": "mail", "schedule": 60}}
        monkeypatch.setitem(sys.modules, "redbeat.schedulers", redbeat)
        monkeypatch.setitem(sys.modules, "tasks", SimpleNamespace(app=app))
        exec(script, {})
        entries = Entries(app)
        assert {name: entry["args"] for name, entry in entries.items()} == {
            "daily": ["ada"],
            "paused": [],
        }
        assert entries.disabled() == ["paused"]
        get_shared_client(app).close()
    assert "NOT copied not-json" in capsys.readouterr().out
