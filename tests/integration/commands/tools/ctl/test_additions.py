"""What kvorumctl has beyond etcdctl."""

from __future__ import annotations

import json
import os
import pty
import subprocess
import sys
import termios
from pathlib import Path
from time import monotonic
from typing import Any

import pytest

from kvorum.commands.tools.ctl import check, transfer
from kvorum.commands.tools.ctl.main import main
from kvorum.commands.tools.ctl.tree import lines
from kvorum.commands.tools.errors import Failure
from tests.harness.binaries import Binaries
from tests.harness.member import Member, MemberFactory

from .twins import PROGRAM, QUICK_FLAGS, Printed, run_ours


@pytest.fixture(scope="module")
def server(new_reference: Binaries, module_members: MemberFactory) -> Member:
    return module_members(new_reference.etcd, flags=QUICK_FLAGS).start()


def run(server: Member, *args: str, given: bytes = b"", **environ: str) -> Printed:
    return run_ours(["--endpoints", server.endpoint, *args], given, environ)


# --- health ------------------------------------------------------------------------------------


def test_waiting_until_all_are_healthy(new_reference: Binaries, members: MemberFactory) -> None:
    """As between two restarts: the member has only just been told to start."""
    member = members(new_reference.etcd, flags=QUICK_FLAGS)
    member.spawn()
    assert run(member, "endpoint", "health", "--cluster", "--wait", "1m").code == 0
    assert (
        run(member, "member", "add", "b", "--learner", "--peer-urls=http://127.0.0.1:9").code == 0
    )
    done = run(member, "endpoint", "health", "--cluster", "--wait", "300ms")
    assert (done.out, done.code) == (b"", 1)
    assert "http://127.0.0.1:9, has not started" in done.error
    member.stop()
    done = run(member, "endpoint", "health", "--cluster", "--wait", "300ms")
    assert (done.out, done.code) == (b"", 1)


# --- backups ------------------------------------------------------------------------------------


def test_a_backup_replaces_no_pipe(tmp_path: Path) -> None:
    pipe = tmp_path / "pipe"
    os.mkfifo(pipe)
    done = run_ours(["--endpoints", "127.0.0.1:1", "snapshot", "save", str(pipe)], b"", {})
    assert f"could not open {pipe} (open {pipe}: exists and is not a regular file)" in done.error
    assert done.code == 5
    assert pipe.is_fifo()


# --- tree ---------------------------------------------------------------------------------------


def test_a_tree_of_keys() -> None:
    keys = ["/r/a/1", "/r/a/2", "/r/b", "a", "a-x", "a/b/c", "a/d", "z/"]
    assert list(lines(keys)) == [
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
    assert list(lines(keys, depth=1)) == [
        *("/r/", "  (3 keys)", "a", "a-x", "a/", "  (2 keys)", "z/", "  (1 key)"),
    ]


# --- edit ---------------------------------------------------------------------------------------


def test_a_value_is_edited(server: Member) -> None:
    run(server, "put", "edited", "old")
    assert run(server, "edit", "edited", EDITOR="sed -i s/old/new/").code == 0
    assert run(server, "get", "edited").out == b"edited\nnew\n"
    assert b"Nothing" in run(server, "edit", "edited", EDITOR="true").out
    assert run(server, "edit", "edited", EDITOR="false").code == 1
    assert "EDITOR" in run(server, "edit", "edited", EDITOR="missing-editor").error


def test_a_new_key_is_edited(server: Member) -> None:
    done = run(server, "edit", "made.json", EDITOR="sh -c 'echo text > $0'")
    assert done.out == b"OK\n"
    assert run(server, "get", "made.json").out == b"made.json\ntext\n"


def test_an_edited_key_keeps_its_lease(server: Member) -> None:
    lease = run(server, "lease", "grant", "100").out.split()[1].decode()
    run(server, "put", "leased", "old", "--lease", lease)
    run(server, "edit", "leased", EDITOR="sed -i s/old/new/")
    assert b"attached keys([leased])" in run(server, "lease", "timetolive", lease, "--keys").out


def test_an_edit_does_not_overwrite_somebody_else(server: Member, tmp_path: Path) -> None:
    run(server, "put", "shared", "old")
    command = [*PROGRAM, "--endpoints", server.endpoint, "put", "shared", "theirs"]
    editor = tmp_path / "editor.py"
    editor.write_text(
        "import subprocess, sys\nopen(sys.argv[1], 'w').write('ours')\n"
        f"subprocess.run({command!r}, check=True)\n"
    )
    done = run(server, "edit", "shared", EDITOR=f"{sys.executable} {editor}")
    assert done.code == 1
    assert "another client has changed shared" in done.error
    kept = Path(done.error.split()[-1])
    assert kept.read_text() == "ours"
    kept.unlink()
    assert run(server, "get", "shared").out == b"shared\ntheirs\n"


# --- export, import -----------------------------------------------------------------------------

PAIRS = {
    b"x/text": "ä <\n\"' # : yes".encode(),
    b"x/empty": b"",
    b"x/yes": b"yes",
    b"x/1": b"1.0",
    b"x/binary": b"\xff\0",
    b"x/\xff": b"key",
}


@pytest.mark.parametrize("form", ["json", "yaml"])
def test_what_is_exported_is_imported(server: Member, form: str) -> None:
    for key, value in PAIRS.items():
        assert run(server, "put", os.fsdecode(key), given=value or b"\n").code == 0
        if not value:
            assert run(server, "put", os.fsdecode(key), "").code == 0
    exported = run(server, "export", "x/", "--as", form)
    assert exported.code == 0, exported
    assert dict(transfer.read_file(exported.out)) == PAIRS
    relative = run(server, "export", "x/", "--as", form, "--relative")
    done = run(server, "import", "--prefix", f"y{form}/", given=relative.out)
    assert done.out == b"%d keys written\n" % len(PAIRS)
    copied = run(server, "get", f"y{form}/", "--prefix").out
    assert copied.replace(f"y{form}/".encode(), b"x/") == run(server, "get", "x/", "--prefix").out


@pytest.mark.parametrize(
    "text", [b"[1]", b"{1: a}", b"a: 1", b'{"": "a"}', b"a: [", b'{"a": {"base64": "?"}}', b"\xff"]
)
def test_a_file_that_is_no_export_is_refused(text: bytes) -> None:
    with pytest.raises(Failure) as raised:
        transfer.read_file(text)
    assert raised.value.code == 3


def test_many_keys_are_imported_in_batches(server: Member) -> None:
    many = {f"many/{number:04}": "x" * 3000 for number in range(700)}
    done = run(server, "import", given=json.dumps(many).encode())
    assert done.out == b"700 keys written\n"
    assert json.loads(run(server, "export", "many/").out) == many
    assert run(server, "tree", "many/", "--depth", "1").out == b"many/\n  (700 keys)\n"


def test_a_server_may_take_fewer_keys_in_a_transaction(
    kvorum: Path, members: MemberFactory
) -> None:
    server = members(kvorum, flags=[*QUICK_FLAGS, "--max-txn-ops=3"]).start()
    for value in ("old", "new"):
        text = json.dumps({f"k{number}": value for number in range(20)}).encode()
        assert run(server, "import", given=text).out == b"20 keys written\n"
    first = json.loads(run(server, "get", "k0", "-w", "json").out)["kvs"][0]["mod_revision"]
    done = run(server, "undo", "k", f"--at={first - 1}", "--yes")
    assert done.code == 0, done
    assert set(json.loads(run(server, "export", "k").out).values()) == {"old"}


# --- completion, top, check ---------------------------------------------------------------------


def test_keys_are_completed_part_by_part(server: Member) -> None:
    for key in ("c/app/db/host", "c/app/db/port", "c/app/theme", "c/apple"):
        run(server, "put", key, "v")

    def complete(*words: str) -> list[str]:
        done = run_ours(["__complete", *words], b"", {"ETCDCTL_ENDPOINTS": server.endpoint})
        assert done.code == 0
        return [line.partition("\t")[0] for line in done.out.decode().splitlines()]

    assert complete("get", "c/ap") == ["c/app/", "c/apple"]
    assert complete("get", "-w", "json", "c/app/") == ["c/app/db/", "c/app/theme"]
    assert complete("del", "c/app/db/h") == ["c/app/db/host"]
    assert complete("get", "missing") == []


def test_check_perf_judges(
    server: Member, monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(check, "SECONDS", 0.5)
    code = main(
        ["--endpoints", server.endpoint, "check", "perf", "--auto-compact", "--auto-defrag"]
    )
    text = capfd.readouterr().out
    assert "Throughput" in text
    assert code == (0 if text.endswith("\nPASS\n") else 1)
    assert not run(server, "get", "/etcdctl-check-perf/", "--prefix").out
    run(server, "put", "p/1", "x")
    assert run(server, "check", "perf", "--prefix", "p/").code == 3


def test_a_slow_clean_up_says_nothing_of_the_writes(
    server: Member, monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]
) -> None:
    """It has its own time, and is not counted as theirs."""
    spent = 0.0

    async def slow(*args: Any) -> None:
        nonlocal spent
        await clean_up(*args)
        spent += 1e6

    clean_up = check._clean_up
    monkeypatch.setattr(check, "SECONDS", 0.1)
    monkeypatch.setattr(check, "monotonic", lambda: monotonic() + spent)
    monkeypatch.setattr(check, "_clean_up", slow)
    main(["--endpoints", server.endpoint, "check", "perf"])
    text = capfd.readouterr().out
    assert " writes/s" in text
    assert " 0 writes/s" not in text


# --- people and scripts -------------------------------------------------------------------------


def on_terminal(*args: str, width: int = 200, quits_after: bytes = b"") -> str:
    """What people see. They press q when they have seen something."""
    ours, theirs = pty.openpty()
    termios.tcsetwinsize(theirs, (50, width))
    process = subprocess.Popen([*PROGRAM, *args], stdin=theirs, stdout=theirs, stderr=theirs)
    os.close(theirs)
    shown = b""
    try:
        while data := os.read(ours, 4096):
            shown += data
            if quits_after and quits_after in shown:
                os.write(ours, b"q")
                quits_after = b""
    except OSError:  # the other side is closed
        pass
    process.wait(10)
    os.close(ours)
    return shown.decode()


def test_people_get_tables_and_advice(server: Member) -> None:
    listed = ("--endpoints", server.endpoint, "member", "list")
    assert on_terminal(*listed).startswith("┌")
    assert ", started, m, " in on_terminal(*listed, width=60)
    assert ", started, m, " in on_terminal(*listed, "-w", "simple")
    missing = on_terminal("--endpoints", "127.0.0.1:1", "--command-timeout", "200ms", "get", "a")
    assert "Check that it is running" in missing
    script = run_ours(
        ["--endpoints", "127.0.0.1:1", "--command-timeout", "200ms", "get", "a"], b"", {}
    )
    assert script.error.startswith("Error: context deadline exceeded (")
    assert script.error.count("\n") == 1
    assert script.code == 1


def test_top_is_a_live_page(server: Member) -> None:
    args = ("--endpoints", server.endpoint, "top", "--interval", "100ms")
    shown = on_terminal(*args, quits_after=b"q: quit")
    assert "1 of 1 members responding" in shown
    assert shown.endswith("\x1b[?1049l")  # back to what was there before


def test_debug_tells_the_flags_without_secrets(server: Member) -> None:
    done = run(server, "get", "a", "--debug", "--user", "root:secret", "--dial-timeout", "1s")
    assert f"ETCDCTL_ENDPOINTS=[{server.endpoint}]\n" in done.error
    assert "ETCDCTL_DIAL_TIMEOUT=1s\n" in done.error
    assert "secret" not in done.error


def test_a_get_loads_only_what_it_needs(server: Member) -> None:
    program = (
        "import sys; from kvorum.commands.tools.ctl.main import main; main(); print(*sys.modules)"
    )
    done = subprocess.run(
        [sys.executable, "-c", program, "--endpoints", server.endpoint, "get", "missing"],
        capture_output=True,
        text=True,
        check=True,
    )
    loaded = set(done.stdout.split())
    assert "kvorum.commands.tools.ctl.keys" in loaded
    dear = {"argparse", "asyncio", "dataclasses", "json", "ssl", "subprocess", "yaml"}
    assert not loaded & dear
    ours = {name for name in loaded if name.startswith("kvorum.commands.tools.ctl.")}
    assert len(ours) <= 6, ours
