"""Texts of others in a terminal: whatever is in them, they change nothing but their own place."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvorum.commands.tools.ctl import backups, doctor, history, top, tree
from kvorum.common.pb import insightpb, mvccpb
from kvorum.common.stdio import shown, shown_lines

HOSTILE = "a\r\x1b[2K\x9b1A\u202eb\u2066\nfake line\x07\x7f"


@pytest.mark.parametrize(
    ("text", "seen"),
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
def test_what_has_no_shape_is_escaped(text: str | bytes, seen: str) -> None:
    assert shown(text) == seen


@pytest.mark.slow
@given(st.one_of(st.text(), st.binary()))
def test_any_text_is_one_harmless_line(text: str | bytes) -> None:
    assert shown(text).replace("\xa0", " ").isprintable()


def test_lines_and_columns_stay() -> None:
    assert shown_lines("a\tb\n\x1b[1Ac\n") == "a\tb\n\\u001b[1Ac\n"


def _lines() -> dict[str, list[str]]:
    key = HOSTILE.encode()
    pair = mvccpb.KeyValue(key=key, value=key)
    event = history.KeyEvent(2, key, is_deleted=False)
    writer = insightpb.Writer(revision=2, user=HOSTILE)
    return {
        "undo": [str(history.Difference(key, pair, None))],
        "undo a delete": [str(history.Difference(key, None, pair))],
        "history": list(history.lines([event], {2: writer})),
        "top": [top.folder_of(key)],
        "tree": list(tree.lines([shown(key)])),
    }


@pytest.mark.parametrize("command", _lines())
def test_no_command_prints_them_raw(command: str) -> None:
    [line] = _lines()[command]
    assert line.isprintable()
    assert "fake line" in line


def test_verdicts_and_backups_are_shown_line_by_line(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    finding = insightpb.Finding(fault=HOSTILE, figures=HOSTILE, command=HOSTILE)
    found = insightpb.DiagnoseResponse(facts=[insightpb.Fact()], findings=[finding])
    report = insightpb.BackupReport(name=HOSTILE, archive=HOSTILE, errors=[HOSTILE])
    answer = insightpb.BackupsResponse(reports=[report])
    monkeypatch.setattr(doctor, "diagnosis", lambda call: found)
    monkeypatch.setattr(backups, "_ask", lambda connection, request: answer)
    monkeypatch.setattr(backups, "Connection", lambda call: None)

    class Call(dict[str, str]):
        words = ()

    for command in (doctor.doctor, backups.show_all):
        command(Call({"write-out": "simple"}))  # type: ignore[arg-type]
        printed = capsys.readouterr().out
        assert "fake line" in printed
        assert all(line.replace("\xa0", " ").isprintable() for line in printed.split("\n"))
        assert "\nfake line" not in printed
