"""Test how `embed.join` handles a hung member process, and a failure of its own thread."""

from __future__ import annotations

import os
import signal
from unittest.mock import Mock

import pytest

from kvorum._hosting.attachment import reports
from kvorum._hosting.attachment.ipc import LocalOptions, get_pid_namespace
from kvorum.embed.supervisor import MemberSupervisor


@pytest.mark.parametrize("is_visible", [True, False])
def test_process_is_killed_only_in_same_pid_namespace(
    monkeypatch: pytest.MonkeyPatch, is_visible: bool
) -> None:
    """If the member runs in another container, `embed.join` must not signal the PID that the member
    reports. In this container, that PID could belong to an unrelated process."""
    signals: list[tuple[int, int]] = []
    monkeypatch.setattr(os, "kill", lambda pid, number: signals.append((pid, number)))
    monkeypatch.setattr("kvorum.embed.supervisor.STOP_TIMEOUT_SECONDS", 0)
    supervisor = MemberSupervisor(LocalOptions(data_dir=""), Mock(), waits=True)
    supervisor._handle_report(reports.Process(7, get_pid_namespace() if is_visible else "pid:[1]"))
    supervisor._handle_report(reports.Stopping())
    supervisor.kill_if_overdue()
    assert signals == [(7, signal.SIGKILL)] * is_visible


def test_failed_supervisor_makes_calls_fail(caplog: pytest.LogCaptureFixture) -> None:
    """Nothing would restart the member's process, so calls could otherwise wait forever."""
    options, session = LocalOptions(data_dir=""), Mock(fatal_reason="")
    supervisor = MemberSupervisor(options, session, waits=False)
    supervisor._use_process = Mock(side_effect=KeyError("injected"))
    supervisor._run_thread()
    assert "injected" in session.fail_permanently.call_args.args[0]
    assert "Traceback" in caplog.text
