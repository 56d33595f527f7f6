"""What clients have stored, shown by Kvorum's own commands in an operator's terminal."""

from __future__ import annotations

import os
import re
import subprocess
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

from fuzz import trees, wire
from fuzz.case import Case, Wrong
from fuzz.chance import Chance
from fuzz.doors.grpc import Call
from fuzz.servers import Kvorum
from fuzz.stopped import End, judged
from fuzz.world import Means
from kvorum.member.api.methods import METHODS
from tests.harness.forked import run_tool

WRITES: Final = tuple(
    METHODS[f"/etcdserverpb.{name}"]
    for name in ("KV/Put", "KV/Txn", "Lease/LeaseGrant", "Auth/UserAdd", "Auth/RoleAdd")
)
COMMANDS: Final = (
    *(("undo", "", "--at=1"), ("history", "", "--after=1"), ("tree",), ("events",), ("doctor",)),
    *(("tree", "--depth=1"), ("export",), ("export", "--as=yaml"), ("top", "--once")),
)
"""Not those of etcdctl, which print keys and values as they are."""
UNSAFE: Final = re.compile(r"[\x00-\x08\x0b-\x1f\x7f]")
"""Characters by which a key could hide a line, or fake one."""


class Terminal:
    """A member, and an operator who looks at it."""

    def __init__(self, folder: Path, means: Means) -> None:
        self._means = means
        self._member = Kvorum(means.template, folder / "kvorum")
        self._member.ready()
        self.client, self.tokens = self._member.client, dict[str, str]()

    def run(self, words: tuple[str, ...]) -> End:
        """Run a command of kvorumctl."""
        command = [*self._means.program("kvorumctl"), *words]
        try:
            done = run_tool([*command, f"--endpoints=127.0.0.1:{self._member.port}"], os.environ)
        except subprocess.TimeoutExpired:
            return End(None, "")
        return End(done.code, done.out + done.errors, done.memory)

    def put(self, case: Case) -> Wrong | None:
        server: Any = self
        how = case.differs(None, case.ask(server))
        return Wrong(how.partition("\n")[0], case.what, how) if how else None

    def usable(self) -> bool:
        return not self._member.ended()

    def close(self) -> None:
        self._member.close()


@dataclass(frozen=True, slots=True)
class Look:
    """Some writes, and a command that shows what has become of them."""

    writes: tuple[Call, ...]
    words: tuple[str, ...]

    @property
    def what(self) -> str:
        return f"kvorumctl {self.words[0]}"

    def ask(self, server: Any) -> End:
        for write in self.writes:
            write.ask(server)
        end: End = server.run(self.words)
        return end

    def differs(self, theirs: Any, ours: End) -> str:
        found = UNSAFE.search(ours.said)
        if found is None:
            return judged(ours)
        around = ours.said[max(0, found.start() - 100) : found.end() + 100]
        return f"control characters reach the terminal\n{around!r}"

    def program(self) -> str:
        writes = "\n".join(write.program() for write in self.writes)
        return f"{writes}\n# kvorumctl {' '.join(map(repr, self.words))}"


class Shown:
    name = "terminal"
    world = Terminal

    def make(self, chance: Chance) -> Look:
        writes = []
        for _ in range(1 + chance.below(5)):
            rpc = chance.pick(WRITES)
            message = wire.written(chance, trees.made(chance, rpc.request))
            writes.append(Call(rpc.path, message))
        return Look(tuple(writes), chance.pick(COMMANDS))
