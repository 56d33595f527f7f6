"""The files of ``export``: earlier ones are imported whole, and later ones are refused."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from harness.stored_samples import unpack_sample
from kvorum._cli.ctl.import_file import parse_import_file
from kvorum._cli.framework.errors import CommandError
from kvorum._cli.framework.key_export import export_key_values
from kvorum._common.stored_formats import EXPORT
from kvorum._wire.pb import mvccpb

pytestmark = pytest.mark.realtime  # for tar

each_file = pytest.mark.parametrize("name", ["export.json", "export.yaml"])


def unpack(version: int, directory: Path) -> list[tuple[bytes, bytes]]:
    keys = unpack_sample(f"export-{version}", directory)["expected"]["keys"]
    return [(key.encode(), bytes.fromhex(value)) for key, value in keys]


@each_file
@pytest.mark.parametrize("version", range(1, EXPORT.version + 1))
def test_sample_is_read_whole(tmp_path: Path, version: int, name: str) -> None:
    pairs = unpack(version, tmp_path)
    assert parse_import_file((tmp_path / name).read_bytes(), name) == pairs


@each_file
def test_newest_sample_is_what_is_written(
    tmp_path: Path, name: str, capsys: pytest.CaptureFixture[str]
) -> None:
    pairs = (mvccpb.KeyValue(key=k, value=v) for k, v in unpack(EXPORT.version, tmp_path))
    invocation: Any = {"as": name.partition(".")[2], "relative": False, "leased": False}
    export_key_values(invocation, b"", pairs)
    assert capsys.readouterr().out == (tmp_path / name).read_text()


def test_next_line_character_that_was_not_escaped_is_preserved() -> None:
    text = "a: 'b\x85  c\x85\n  '\nd: !!binary 4oCo\n"
    expected = [(b"a", "b\x85c\x85\n".encode()), (b"d", "\u2028".encode())]
    assert parse_import_file(text.encode()) == expected


@pytest.mark.parametrize("text", ['{\n  "kvorum-format": 2,\n  "keys": []}', "kvorum-format: 2\n["])
def test_later_file_is_refused_as_such(text: str) -> None:
    with pytest.raises(CommandError, match="the file is from a later release"):
        parse_import_file(text.encode())


@pytest.mark.parametrize("text", ['{"kvorum-format": "2"}', "kvorum-format: '2'"])
def test_key_with_the_name_of_the_marker_is_data(text: str) -> None:
    assert parse_import_file(text.encode()) == [(b"kvorum-format", b"2")]
