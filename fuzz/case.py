"""What every made-up request can do, whichever door it is for."""

from __future__ import annotations

import re
from dataclasses import dataclass
from typing import Any, Final, NamedTuple, Protocol

from fuzz.servers import Server

CANARY_DELAYED: Final = "an honest client waits"
RESPONSES_DIFFER: Final = "another answer"
CANARY_REJECTED: Final = "an honest client is refused"
MEMBER_UNRESPONSIVE: Final = "a member does not answer"


_PATH_PATTERN: Final = re.compile(r"/[\w./]+")


class Violation(NamedTuple):
    """Something that must not be. Two of the same ``kind`` and ``signature`` count as one fault."""

    kind: str
    signature: str
    details: str


def get_request_path(case: FuzzCase) -> str:
    """Return the method or the page that a case is about; empty if there is none. The same fault at
    two of them counts as two."""
    match = _PATH_PATTERN.search(case.description)
    return match[0] if match else ""


class FuzzCase(Protocol):
    """One request, or whatever else a client can do with a connection."""

    @property
    def description(self) -> str:
        """In a few words."""
        ...

    def run(self, server: Server) -> Any:
        """Do it, and return what is to be compared."""
        ...

    def describe_mismatch(self, expected: Any, actual: Any) -> str:
        """How our answer differs from etcd's in a way that nobody wants; empty if it does not."""
        ...

    def format_reproducer(self) -> str:
        """The same as a program, for a test or a shell."""
        ...


@dataclass(frozen=True, slots=True)
class MultiStepCase:
    """What a client does, one thing after the other."""

    steps: tuple[FuzzCase, ...]

    @property
    def description(self) -> str:
        return ", then ".join(step.description for step in self.steps)

    def run(self, server: Server) -> Any:
        return [step.run(server) for step in self.steps]

    def describe_mismatch(self, expected: Any, actual: Any) -> str:
        return ""

    def format_reproducer(self) -> str:
        return "\n".join(step.format_reproducer() for step in self.steps)
