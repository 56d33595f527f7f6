"""``kvorum up`` is cut off after each of its steps, and said again."""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from itertools import count
from pathlib import Path
from typing import Any

import pytest

from kvorum.client.blocking.transport import Transport
from kvorum.commands.up.founding import give_up
from kvorum.commands.up.home import ClusterAccess, Home, read, write
from kvorum.commands.up.invitations import invite
from kvorum.commands.up.main import parser, prepare
from tests.harness.machines import ENVIRONMENT, Machines


class Cut(BaseException):
    """The machine has lost its power. Nobody can handle that."""


@contextmanager
def cut_after(steps: int) -> Iterator[None]:
    """Go on until so many files were written and requests answered, then raise `Cut`."""
    left = steps

    def cutting(do: Any) -> Any:
        def step(*args: Any, **kwargs: Any) -> Any:
            nonlocal left
            done = do(*args, **kwargs)
            left -= 1
            if left == 0:
                raise Cut
            return done

        return step

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(os, "replace", cutting(os.replace))
        patch.setattr(Transport, "_send", cutting(Transport._send))
        yield


def test_joining(machines: Machines) -> None:
    """Whatever was done before: the same command, with the same token, ends with one new member in
    the place of another, and the token is useless."""
    first = machines("n1")
    first.up()
    for steps in count(1):
        newcomer = machines(f"cut-{steps}")
        with first.client() as client:
            token = invite(first.home, client)
            lost = client.cluster.add_member(f"http://127.0.0.1:{steps}", learner=True)
        was_cut = True
        flags = ["--join", str(token), "--replace", f"{lost.id:x}"]
        wanted = parser().parse_args([*newcomer.flags, *flags])
        try:
            with cut_after(steps):
                prepare(newcomer.home, wanted)
                was_cut = False
        except Cut:
            pass
        prepare(newcomer.home, wanted)
        assert f"{newcomer.name}=https://127.0.0.1" in read(newcomer.home.config)
        with first.client() as client:
            assert token.user not in {*client.auth.users(), *client.auth.roles()}
            assert client.get(f"kvorum/join/{token.user}") is None
        assert not os.path.exists(newcomer.home.join_key)
        if not was_cut:
            break
        with first.client() as client:
            (added,) = (one for one in client.cluster.members() if one.learner)
            client.cluster.remove_member(added.id)
    assert steps > 15
    newcomer.up(*flags)
    assert newcomer.ctl("put", "a", "b") == "OK\n"


@pytest.mark.parametrize("step", ["_make_users", "durable_rename"])
def test_founding(machines: Machines, step: str) -> None:
    """What is left by a process that ends after a step is no hindrance."""
    first = machines("n1")
    program = f"""
import os, sys
from kvorum.commands.cli.server import main
from kvorum.commands.up import founding
do = founding.{step}
def last(*args, **kwargs):
    do(*args, **kwargs)
    if os.path.exists({first.home.draft!r}) or os.path.exists({first.home.config!r}):
        os._exit(9)
founding.{step} = last
main(["up", *sys.argv[1:]])
"""
    command = [sys.executable, "-c", program, *first.flags]
    done = subprocess.run(command, env=ENVIRONMENT, capture_output=True, timeout=60, check=False)
    assert done.returncode == 9, done.stderr
    first.begin()
    first.line_with("n1 is ready")
    assert first.ctl("put", "a", "b") == "OK\n"


def test_founding_and_then_joining(machines: Machines) -> None:
    """Who has typed the wrong command first is not held to it."""
    first, second = machines("n1"), machines("n2")
    token = first.up()
    Path(second.home.folder).mkdir()
    Path(second.home.draft).write_text("name: n2\n")
    Path(second.home.access_file).write_text(ClusterAccess("a", "b", "c").text())
    second.up("--join", token)
    assert second.ctl("put", "a", "b") == "OK\n"


def test_a_founding_that_is_given_up_leaves_no_authority(tmp_path: Path) -> None:
    """It would make a cluster without TLS look like one that has it."""
    home = Home(str(tmp_path))
    for path in (home.draft, home.access_file, home.authority, home.authority_key):
        write(path, "x")
    give_up(home)
    assert [path for path in tmp_path.rglob("*") if path.is_file()] == []


def test_joining_and_then_founding(machines: Machines) -> None:
    """A machine that has begun to join does not become a cluster of its own by a word left out."""
    first = machines("n1")
    Path(first.home.folder).mkdir()
    Path(first.home.access_file).write_text(ClusterAccess("a", "b", "c").text())
    assert "never finished joining" in first.fails()
    assert "This is not a join token" in first.fails("--join", "")
