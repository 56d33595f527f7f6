"""Tests that an application's choices for LMDB and protobuf do not affect a member."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from kvorum._common.interpreter import PROTOBUF_IMPLEMENTATION_VARIABLE, start_python

pytestmark = pytest.mark.realtime

LMDB_SCRIPT = """
import sys
from pathlib import Path
import lmdb
from kvorum._member.backend import DB_FILE_NAME, Backend
from kvorum._member.backend.integrity_check import check_file_integrity

path = Path(sys.argv[1], DB_FILE_NAME)
with lmdb.open(sys.argv[1]) as own:
    for value in (b"first", b"second"):
        backend = Backend(path)
        print(backend.get("meta", b"key"))
        backend.put("meta", b"key", value)
        backend.close()
        check_file_integrity(path, check_records=True)
    print(own.lib_version()[0])
"""
PRINT_IMPLEMENTATION = (
    "from kvorum._wire.pb import api_implementation; print(api_implementation.Type())"
)


def test_database_opens_in_a_process_that_uses_the_other_lmdb_engine(tmp_path: Path) -> None:
    env = {**os.environ, "LMDB_DEFAULT_LIB_VERSION": "1"}
    command = [sys.executable, "-c", LMDB_SCRIPT, str(tmp_path)]
    assert subprocess.check_output(command, env=env, text=True).split() == ["None", "b'first'", "1"]


def test_child_processes_use_the_native_protobuf() -> None:
    env = {**os.environ, PROTOBUF_IMPLEMENTATION_VARIABLE: "python"}
    with start_python(["-c", PRINT_IMPLEMENTATION], env=env, stdout=subprocess.PIPE) as child:
        assert child.communicate()[0] == b"upb\n"


def test_server_command_uses_the_native_protobuf() -> None:
    env = {**os.environ, PROTOBUF_IMPLEMENTATION_VARIABLE: "python"}
    script = f"from kvorum._cli.server.main import main; main(['--help']); {PRINT_IMPLEMENTATION}"
    output = subprocess.check_output([sys.executable, "-c", script], env=env, text=True)
    assert output.splitlines()[-1] == "upb"
