"""Which last words count, and what doctor makes of them."""

from __future__ import annotations

import fcntl
import os
import struct
from pathlib import Path
from typing import Any

from kvorum.commands.tools.ctl.doctor import lines
from kvorum.commands.tools.ctl.local import add_local_words
from kvorum.commands.up.home import Home
from kvorum.common.memberdir import DIR_VARIABLE
from kvorum.common.pb import insightpb as pb
from kvorum.member.ipc.lastwords import FILE, FILE_SIZE, LastWords, Speaker, encode_file
from kvorum.sidecar.insight.lastwords import assign_last_words
from tests.integration.sidecar.insight.scenes import NOW, found, look, member, silent


def words(time: int = NOW, **fields: Any) -> pb.LastWords:
    return pb.LastWords(member=3, time=time, error="it broke", **fields)


def assigned(first: pb.LastWords, second: pb.LastWords, third: pb.MemberReport) -> int:
    """Return the time of the words that count for the third member, or 0."""
    heard = [member("n1", heard_words=[first]), member("n2", heard_words=[second])]
    assign_last_words([*heard, third])
    return third.last_words.time


def test_the_newest_words_count_unless_the_member_has_run_since() -> None:
    assert assigned(words(2), words(1, withdrawn=True), silent("n3")) == 2
    assert not assigned(words(2, withdrawn=True), words(2), silent("n3"))
    assert not assigned(words(2), words(2), member("n3"))


def test_a_damaged_member_is_replaced_only_if_there_is_a_majority() -> None:
    damaged = silent("n3", last_words=words(cause=pb.LastWords.DAMAGED, place="/my data"))
    (finding,) = found("silent", member("n1"), member("n2"), damaged)
    assert finding.fault == "n3 stopped because one of its files is damaged."
    assert finding.command.startswith("kvorumctl member replace n3")
    assert found("silent", damaged)[0].command == "kvorumutl verify '/my data'"


def test_words_in_a_directory_count_until_its_log_is_written_again(tmp_path: Path) -> None:
    log = tmp_path / "member" / "0.wal"
    log.parent.mkdir()
    log.touch()
    speaker = Speaker(3, 1, "n3", [], [], str(log.parent))
    longest = "\N{FIRE}" * 10_000
    content = encode_file(speaker, LastWords(3, NOW, "DISK_FULL", longest, longest))
    assert len(content) == FILE_SIZE
    (tmp_path / FILE).write_bytes(content)
    for written, counts in ((NOW / 1000, True), (NOW / 1000 + 60, False)):
        os.utime(log, (written, written))
        diagnosis = look(member("n1"), member("n2"), silent("n3"))
        add_local_words(diagnosis, {"ETCD_DATA_DIR": str(tmp_path)})
        assert ("its disk is full" in diagnosis.findings[0].fault) is counts


def test_what_has_to_be_done_before_a_start_has_its_own_line() -> None:
    taken = silent("n3", last_words=words(cause=pb.LastWords.PORT_IN_USE, place="0.0.0.0:2380"))
    *_, first, do = (line.strip() for line in lines(look(member("n1"), member("n2"), taken)))
    assert first.startswith("first: Stop the program that uses the port (`ss -ltnp sport = :2380`")
    assert do.startswith("do: systemctl start")


def test_its_own_machine_knows_that_a_member_is_not_running(tmp_path: Path) -> None:
    home = Home(str(tmp_path))
    path = Path(home.data, FILE)
    path.parent.mkdir(parents=True)
    path.write_bytes(encode_file(Speaker(3, 1, "n3", [], [], str(path.parent)), None))
    Path(home.address).write_text("192.0.2.77 default route\n")
    gone = silent("n3", "no response within 1 s", launch=pb.Launch(pid=18, command="kvorum up"))

    def finding() -> pb.Finding:
        diagnosis = look(member("n1"), member("n2"), gone)
        add_local_words(diagnosis, {DIR_VARIABLE: home.folder})
        return diagnosis.findings[0]

    with path.open() as running:
        fcntl.flock(running, fcntl.LOCK_EX)
        assert finding().command.startswith("kill -CONT 18")
    with (path.parent / "0.wal").open("wb") as of_etcd:
        fcntl.fcntl(of_etcd, fcntl.F_OFD_SETLK, struct.pack("hhqqi4x", fcntl.F_WRLCK, 0, 0, 0, 0))
        assert finding().command.startswith("kill -CONT 18")
    assert (finding().fault, finding().command) == ("n3 is not running.", "kvorum up")
    assert "no longer has the address 192.0.2.77" in finding().figures
