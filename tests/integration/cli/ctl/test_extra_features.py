"""Tests for kvorumctl features that etcdctl does not have."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from pathlib import Path
from time import monotonic
from typing import Any

import pytest

from harness.member_process import MemberFactory, MemberProcess
from harness.server_binaries import EtcdBinaries
from kvorum._cli.ctl import import_file, perf_check
from kvorum._cli.ctl.key_tree import format_key_tree
from kvorum._cli.ctl.main import main
from tests.integration.cli.ctl.etcdctl_comparison import (
    FAST_SERVER_FLAGS,
    KVORUMCTL_COMMAND,
    CommandResult,
    run_in_terminal,
    run_kvorumctl,
)


@pytest.fixture(scope="module")
def server(etcd37: EtcdBinaries, module_members: MemberFactory) -> MemberProcess:
    return module_members(etcd37.etcd, flags=FAST_SERVER_FLAGS).start()


def run_ctl(server: MemberProcess, *args: str, stdin: bytes = b"", **environ: str) -> CommandResult:
    return run_kvorumctl(["--endpoints", server.endpoint, *args], stdin, environ)


# --- health ------------------------------------------------------------------------------------


def test_health_waits_until_all_members_are_healthy(
    etcd37: EtcdBinaries, members: MemberFactory
) -> None:
    """With ``--wait``, the command waits for a member that is still starting. This is useful during
    a rolling restart."""
    member = members(etcd37.etcd, flags=FAST_SERVER_FLAGS)
    member.spawn()
    assert run_ctl(member, "endpoint", "health", "--cluster", "--wait", "1m").code == 0
    assert (
        run_ctl(member, "member", "add", "b", "--learner", "--peer-urls=http://127.0.0.1:9").code
        == 0
    )
    result = run_ctl(member, "endpoint", "health", "--cluster", "--wait", "300ms")
    assert (result.out, result.code) == (b"", 1)
    assert "http://127.0.0.1:9, has not started" in result.error
    member.stop()
    result = run_ctl(member, "endpoint", "health", "--cluster", "--wait", "300ms")
    assert (result.out, result.code) == (b"", 1)


# --- backups ------------------------------------------------------------------------------------


@pytest.mark.realtime
def test_snapshot_save_does_not_overwrite_pipe(tmp_path: Path) -> None:
    pipe = tmp_path / "pipe"
    os.mkfifo(pipe)
    result = run_kvorumctl(["--endpoints", "127.0.0.1:1", "snapshot", "save", str(pipe)], b"", {})
    assert f"could not open {pipe} (open {pipe}: exists and is not a regular file)" in result.error
    assert result.code == 5
    assert pipe.is_fifo()


# --- tree ---------------------------------------------------------------------------------------


def test_tree_groups_keys_by_prefix() -> None:
    keys = ["/r/a/1", "/r/a/2", "/r/b", "a", "a-x", "a/b/c", "a/d", "z/"]
    assert list(format_key_tree(keys)) == [
        "/r/",
        "  a/",
        "    1",
        "    2",
        "  b",
        "a",
        "a-x",
        "a/",
        "  b/",
        "    c",
        "  d",
        "z/",
        "  ",
    ]
    assert list(format_key_tree(keys, depth=1)) == [
        *("/r/", "  (3 keys)", "a", "a-x", "a/", "  (2 keys)", "z/", "  (1 key)"),
    ]


# --- edit ---------------------------------------------------------------------------------------


def test_edit_changes_value(server: MemberProcess) -> None:
    run_ctl(server, "put", "edited", "old")
    assert run_ctl(server, "edit", "edited", EDITOR="sed -i s/old/new/").code == 0
    assert run_ctl(server, "get", "edited").out == b"edited\nnew\n"
    assert b"Nothing" in run_ctl(server, "edit", "edited", EDITOR="true").out
    assert run_ctl(server, "edit", "edited", EDITOR="false").code == 1
    assert "EDITOR" in run_ctl(server, "edit", "edited", EDITOR="missing-editor").error


def test_edit_creates_missing_key(server: MemberProcess) -> None:
    result = run_ctl(server, "edit", "made.json", EDITOR="sh -c 'echo text > $0'")
    assert result.out == b"OK\n"
    assert run_ctl(server, "get", "made.json").out == b"made.json\ntext\n"


def test_edited_key_keeps_its_lease(server: MemberProcess) -> None:
    lease = run_ctl(server, "lease", "grant", "100").out.split()[1].decode()
    run_ctl(server, "put", "leased", "old", "--lease", lease)
    run_ctl(server, "edit", "leased", EDITOR="sed -i s/old/new/")
    assert b"attached keys([leased])" in run_ctl(server, "lease", "timetolive", lease, "--keys").out


def test_edit_does_not_overwrite_concurrent_change(server: MemberProcess, tmp_path: Path) -> None:
    run_ctl(server, "put", "shared", "old")
    command = [*KVORUMCTL_COMMAND, "--endpoints", server.endpoint, "put", "shared", "theirs"]
    editor = tmp_path / "editor.py"
    editor.write_text(
        "import subprocess, sys\nopen(sys.argv[1], 'w').write('ours')\n"
        f"subprocess.run({command!r}, check=True)\n"
    )
    result = run_ctl(server, "edit", "shared", EDITOR=f"{sys.executable} {editor}")
    assert result.code == 1
    assert "another client has changed shared" in result.error
    saved_edit = Path(result.error.split()[-1])
    assert saved_edit.read_text() == "ours"
    saved_edit.unlink()
    assert run_ctl(server, "get", "shared").out == b"shared\ntheirs\n"


# --- export, import -----------------------------------------------------------------------------

EXPORT_DATA = {
    b"x/text": "ä <\n\"' # : yes".encode(),
    b"x/empty": b"",
    b"x/yes": b"yes",
    b"x/1": b"1.0",
    b"x/binary": b"\xff\0",
    b"x/\xff": b"key",
}


@pytest.mark.parametrize("file_format", ["json", "yaml"])
def test_export_and_import_round_trip(server: MemberProcess, file_format: str) -> None:
    for key, value in EXPORT_DATA.items():
        assert run_ctl(server, "put", os.fsdecode(key), stdin=value or b"\n").code == 0
        if not value:
            assert run_ctl(server, "put", os.fsdecode(key), "").code == 0
    exported = run_ctl(server, "export", "x/", "--as", file_format)
    assert exported.code == 0, exported
    assert dict(import_file.parse_import_file(exported.out)) == EXPORT_DATA
    relative = run_ctl(server, "export", "x/", "--as", file_format, "--relative")
    result = run_ctl(server, "import", "--prefix", f"y{file_format}/", stdin=relative.out)
    assert result.out == b"%d keys written\n" % len(EXPORT_DATA)
    copied = run_ctl(server, "get", f"y{file_format}/", "--prefix").out
    assert (
        copied.replace(f"y{file_format}/".encode(), b"x/")
        == run_ctl(server, "get", "x/", "--prefix").out
    )


def test_many_keys_are_imported_in_batches(server: MemberProcess) -> None:
    data = {f"many/{number:04}": "x" * 3000 for number in range(700)}
    result = run_ctl(server, "import", stdin=json.dumps(data).encode())
    assert result.out == b"700 keys written\n"
    assert json.loads(run_ctl(server, "export", "many/").out) == data
    assert run_ctl(server, "tree", "many/", "--depth", "1").out == b"many/\n  (700 keys)\n"


def test_oversized_value_stops_import_before_first_write(server: MemberProcess) -> None:
    data = {f"half/{number:03}": "x" for number in range(300)} | {"half/large": "x" * 1_600_000}
    result = run_ctl(server, "import", stdin=json.dumps(data).encode())
    assert result.error.startswith('Error: cannot write "half/large": ')
    assert run_ctl(server, "export", "half/").out == b"{}\n"


@pytest.mark.realtime
def test_import_checks_quota_and_permissions_before_first_write(
    kvorum: Path, members: MemberFactory
) -> None:
    server = members(kvorum, flags=[*FAST_SERVER_FLAGS, f"--quota-backend-bytes={2 << 20}"]).start()
    # All but the first would fit without the database's overhead.
    for count, size in ((6, 500_000), (40_000, 1), (700, 2100), (350, 4200)):
        large = json.dumps({f"a/{number}": "x" * size for number in range(count)}).encode()
        assert "of the quota are free" in run_ctl(server, "import", stdin=large).error
    for command in (
        "user add root:secret",
        "user add app:secret",
        "role add app",
        "role grant-permission app write a/ --prefix",
        "user grant-role app app",
        "auth enable",
    ):
        assert run_ctl(server, *command.split()).code == 0
    allowed = {f"a/{number}": "x" * 3000 for number in range(200)}
    command_line = ("import", "--user=app:secret")
    refused = run_ctl(server, *command_line, stdin=json.dumps(allowed | {"b": "x"}).encode())
    assert 'cannot write "b": etcdserver: permission denied' in refused.error
    assert run_ctl(server, "export", "--user=root:secret").out == b"{}\n"
    assert run_ctl(server, *command_line, stdin=json.dumps(allowed).encode()).code == 0


@pytest.mark.realtime
def test_import_and_undo_adapt_to_low_max_txn_ops(kvorum: Path, members: MemberFactory) -> None:
    server = members(kvorum, flags=[*FAST_SERVER_FLAGS, "--max-txn-ops=3"]).start()
    for value in ("old", "new"):
        text = json.dumps({f"k{number}": value for number in range(20)}).encode()
        assert run_ctl(server, "import", stdin=text).out == b"20 keys written\n"
    first = json.loads(run_ctl(server, "get", "k0", "-w", "json").out)["kvs"][0]["mod_revision"]
    result = run_ctl(server, "undo", "k", f"--at={first - 1}", "--yes")
    assert result.code == 0, result
    assert set(json.loads(run_ctl(server, "export", "k").out).values()) == {"old"}


# --- completion, top, check ---------------------------------------------------------------------


def test_keys_are_completed_one_segment_at_a_time(server: MemberProcess) -> None:
    for key in ("c/app/db/host", "c/app/db/port", "c/app/theme", "c/apple"):
        run_ctl(server, "put", key, "v")

    def complete(*words: str) -> list[str]:
        result = run_kvorumctl(["__complete", *words], b"", {"ETCDCTL_ENDPOINTS": server.endpoint})
        assert result.code == 0
        return [line.partition("\t")[0] for line in result.out.decode().splitlines()]

    assert complete("get", "c/ap") == ["c/app/", "c/apple"]
    assert complete("get", "-w", "json", "c/app/") == ["c/app/db/", "c/app/theme"]
    assert complete("del", "c/app/db/h") == ["c/app/db/host"]
    assert complete("get", "missing") == []


def test_check_perf_reports_result_and_cleans_up(
    server: MemberProcess, monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(perf_check, "PERF_DURATION_SECONDS", 0.5)
    code = main(
        ["--endpoints", server.endpoint, "check", "perf", "--auto-compact", "--auto-defrag"]
    )
    text = capfd.readouterr().out
    assert "Throughput" in text
    assert code == (0 if text.endswith("\nPASS\n") else 1)
    assert not run_ctl(server, "get", "/etcdctl-check-perf/", "--prefix").out
    run_ctl(server, "put", "p/1", "x")
    assert run_ctl(server, "check", "perf", "--prefix", "p/").code == 3


def test_slow_cleanup_does_not_affect_measured_throughput(
    server: MemberProcess, monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]
) -> None:
    """``check perf`` deletes its test keys at the end. That step has its own timeout, and does not
    count toward the time spent writing."""
    clock_offset = 0.0

    async def slow_clean_up(*args: Any) -> None:
        nonlocal clock_offset
        await clean_up(*args)
        clock_offset += 1e6

    clean_up = perf_check._clean_up_test_keys
    monkeypatch.setattr(perf_check, "PERF_DURATION_SECONDS", 0.1)
    monkeypatch.setattr(perf_check, "monotonic", lambda: monotonic() + clock_offset)
    monkeypatch.setattr(perf_check, "_clean_up_test_keys", slow_clean_up)
    main(["--endpoints", server.endpoint, "check", "perf"])
    text = capfd.readouterr().out
    assert " writes/s" in text
    assert " 0 writes/s" not in text


# --- interactive and scripted use -----------------------------------------------------------------


def test_tables_and_hints_appear_only_on_terminal(server: MemberProcess) -> None:
    args = ("--endpoints", server.endpoint, "member", "list")
    assert run_in_terminal(*args).startswith("┌")
    assert ", started, m, " in run_in_terminal(*args, width=60)
    assert ", started, m, " in run_in_terminal(*args, "-w", "simple")
    unreachable = run_in_terminal(
        "--endpoints", "127.0.0.1:1", "--command-timeout", "200ms", "get", "a"
    )
    assert "Check that it is running" in unreachable
    piped = run_kvorumctl(
        ["--endpoints", "127.0.0.1:1", "--command-timeout", "200ms", "get", "a"], b"", {}
    )
    assert piped.error.startswith("Error: context deadline exceeded (")
    assert piped.error.count("\n") == 1
    assert piped.code == 1


def test_top_prints_one_complete_page_on_dumb_terminal(
    server: MemberProcess, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("TERM", "dumb")
    output = run_in_terminal("--endpoints", server.endpoint, "top", "--interval", "100ms", width=60)
    assert "REQUESTS/s" in output
    assert "\x1b" not in output


def test_top_runs_full_screen_until_quit(
    server: MemberProcess, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("TERM", "xterm")
    args = ("--endpoints", server.endpoint, "top", "--interval", "100ms")
    output = run_in_terminal(*args, quit_after=b"q: quit")
    assert "1 of 1 members responding" in output
    # This escape sequence exits the terminal's alternate screen.
    assert output.endswith("\x1b[?1049l")


def test_debug_prints_flags_without_secrets(server: MemberProcess) -> None:
    result = run_ctl(server, "get", "a", "--debug", "--user", "root:secret", "--dial-timeout", "1s")
    assert f"ETCDCTL_ENDPOINTS=[{server.endpoint}]\n" in result.error
    assert "ETCDCTL_DIAL_TIMEOUT=1s\n" in result.error
    assert "secret" not in result.error


LIST_LOADED_MODULES = """
import os, sys, types
from kvorum.entry_points import kvorumctl

def print_and_exit(code):
    loaded = (name for name, module in sys.modules.items() if type(module) is types.ModuleType)
    print(*loaded, flush=True)
    exit_now(code)

exit_now, os._exit = os._exit, print_and_exit
kvorumctl()
"""


@pytest.mark.parametrize(
    "command", ["get missing", "put imports b", "endpoint health", "member list", "lease grant 1"]
)
def test_short_commands_import_only_required_modules(
    server: MemberProcess, command: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delenv("COVERAGE_PROCESS_CONFIG", raising=False)  # coverage imports some of them
    args = ("--endpoints", server.endpoint, *command.split())
    output = subprocess.check_output([sys.executable, "-c", LIST_LOADED_MODULES, *args], text=True)
    loaded = set(output.splitlines()[-1].split())
    assert "kvorum._cli.ctl.connection" in loaded
    slow_imports = {
        *("argparse", "asyncio", "calendar", "dataclasses", "hpack.hpack", "json", "logging"),
        *("datetime", "pathlib", "random", "ssl", "subprocess", "yaml"),
        *("kvorum._common.errors", "kvorum._hosting.provisioning"),
    }
    assert not loaded & slow_imports
    ctl_modules = {name for name in loaded if name.startswith("kvorum._cli.ctl.")}
    assert len(ctl_modules) <= 8, ctl_modules
