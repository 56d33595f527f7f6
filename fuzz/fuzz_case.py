"""The interface for generated test cases, and the type that describes a violation."""

from __future__ import annotations

import re
from dataclasses import dataclass
from typing import Any, Final, NamedTuple, Protocol

from fuzz.server_processes import Server

CANARY_DELAYED: Final = "a well-behaved client is delayed"
RESPONSES_DIFFER: Final = "responses differ"
CANARY_REJECTED: Final = "a well-behaved client is rejected"
MEMBER_UNRESPONSIVE: Final = "a member does not respond"


_PATH_PATTERN: Final = re.compile(r"/[\w./]+")


class Violation(NamedTuple):
    """Describes incorrect behavior found by a test case. Violations with the same `kind` and
    `signature` count as one bug."""

    kind: str
    signature: str
    details: str


def get_request_path(case: FuzzCase) -> str:
    """Return the gRPC or HTTP path of a case, or "" if it has none.

    The path serves as a signature, so the same violation is reported once per path.
    """
    match = _PATH_PATTERN.search(case.description)
    return match[0] if match else ""


class FuzzCase(Protocol):
    """A test case, which sends a request or performs some other client action on a connection."""

    @property
    def description(self) -> str:
        """A short description of the case."""
        ...

    def run(self, server: Server) -> Any:
        """Run the case against a server and return the result to compare."""
        ...

    def describe_mismatch(self, expected: Any, actual: Any) -> str:
        """Describe any unintended difference between etcd's result and Kvorum's. Return an empty
        string if there is none."""
        ...

    def format_reproducer(self) -> str:
        """Return code that reproduces the case, for use in a test or a shell."""
        ...


@dataclass(frozen=True, slots=True)
class MultiStepCase:
    """Several cases that run in sequence."""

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
