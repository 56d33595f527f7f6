"""What every made-up request can do, whichever door it is for."""

from __future__ import annotations

import re
from dataclasses import dataclass
from typing import Any, Final, NamedTuple, Protocol

from fuzz.servers import Server

WAITS: Final = "an honest client waits"
DIFFERS: Final = "another answer"
REFUSED: Final = "an honest client is refused"
SILENT: Final = "a member does not answer"


_PATH: Final = re.compile(r"/[\w./]+")


class Wrong(NamedTuple):
    """Something that must not be. Two of the same ``kind`` and ``sign`` count as one fault."""

    kind: str
    sign: str
    text: str


def asked(case: Case) -> str:
    """Return the method or the page that a case is about; empty if there is none. The same fault at
    two of them counts as two."""
    found = _PATH.search(case.what)
    return found[0] if found else ""


class Case(Protocol):
    """One request, or whatever else a client can do with a connection."""

    @property
    def what(self) -> str:
        """In a few words."""
        ...

    def ask(self, server: Server) -> Any:
        """Do it, and return what is to be compared."""
        ...

    def differs(self, theirs: Any, ours: Any) -> str:
        """How our answer differs from etcd's in a way that nobody wants; empty if it does not."""
        ...

    def program(self) -> str:
        """The same as a program, for a test or a shell."""
        ...


@dataclass(frozen=True, slots=True)
class Visit:
    """What a client does, one thing after the other."""

    steps: tuple[Case, ...]

    @property
    def what(self) -> str:
        return ", then ".join(step.what for step in self.steps)

    def ask(self, server: Server) -> Any:
        return [step.ask(server) for step in self.steps]

    def differs(self, theirs: Any, ours: Any) -> str:
        return ""

    def program(self) -> str:
        return "\n".join(step.program() for step in self.steps)
