"""Tests that untrusted text is escaped, so that printing it cannot manipulate the terminal."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvorum._cli.ctl import backup_commands, history, key_tree, top, undo
from kvorum._cli.ctl.doctor import command
from kvorum._common.stdio import escape_for_terminal, escape_lines_for_terminal
from kvorum._wire.pb import insightpb, mvccpb

MALICIOUS_TEXT = "a\r\x1b[2K\x9b1A\u202eb\u2066\nfake line\x07\x7f"


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("/app/grün/日本", "/app/grün/日本"),
        ("5\xa0ms", "5\xa0ms"),
        (b"a\xff/\x9b", r"a\xff/\x9b"),
        ("\x1b[2K\r\n\t", r"\u001b[2K\r\n\t"),
        ("\u202egpj.exe\u2066", r"\u202egpj.exe\u2066"),
        ("\x9b\u2028", r"\u009b\u2028"),
        ("\U000e0001", r"\U000e0001"),
    ],
)
def test_unprintable_characters_are_escaped(text: str | bytes, expected: str) -> None:
    assert escape_for_terminal(text) == expected


@pytest.mark.slow
@given(st.one_of(st.text(), st.binary()))
def test_any_text_becomes_one_printable_line(text: str | bytes) -> None:
    assert escape_for_terminal(text).replace("\xa0", " ").isprintable()


def test_multiline_escaping_keeps_newlines_and_tabs() -> None:
    assert escape_lines_for_terminal("a\tb\n\x1b[1Ac\n") == "a\tb\n\\u001b[1Ac\n"


def _render_lines_by_command() -> dict[str, list[str]]:
    key = MALICIOUS_TEXT.encode()
    kv = mvccpb.KeyValue(key=key, value=key)
    event = history.KeyHistoryEvent(2, key, is_deleted=False)
    writer = insightpb.Writer(revision=2, user=MALICIOUS_TEXT)
    return {
        "undo": [str(undo.KeyDiff(key, kv, None))],
        "undo a delete": [str(undo.KeyDiff(key, None, kv))],
        "history": list(history.format_history([event], {2: writer})),
        "top": [top.get_key_prefix(key)],
        "tree": list(key_tree.format_key_tree([escape_for_terminal(key)])),
    }


@pytest.mark.parametrize("command_name", _render_lines_by_command())
def test_commands_escape_keys_values_and_users(command_name: str) -> None:
    [line] = _render_lines_by_command()[command_name]
    assert line.isprintable()
    assert "fake line" in line


def test_doctor_and_backup_reports_are_escaped(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    finding = insightpb.Finding(
        fault=MALICIOUS_TEXT, figures=MALICIOUS_TEXT, command=MALICIOUS_TEXT
    )
    diagnosis = insightpb.DiagnoseResponse(facts=[insightpb.Fact()], findings=[finding])
    report = insightpb.BackupReport(
        name=MALICIOUS_TEXT, archive=MALICIOUS_TEXT, errors=[MALICIOUS_TEXT]
    )
    response = insightpb.BackupsResponse(reports=[report])
    monkeypatch.setattr(command, "collect_diagnosis", lambda call: diagnosis)
    monkeypatch.setattr(
        backup_commands, "_send_backups_request", lambda connection, request: response
    )
    monkeypatch.setattr(backup_commands, "Connection", lambda call: None)

    class FakeInvocation(dict[str, str]):
        args = explicit_flags = ()

    for run_command in (command.run_doctor, backup_commands.run_backup_list):
        run_command(FakeInvocation({"write-out": "simple", "release": ""}))
        printed = capsys.readouterr().out
        assert "fake line" in printed
        assert all(line.replace("\xa0", " ").isprintable() for line in printed.split("\n"))
        assert "\nfake line" not in printed
