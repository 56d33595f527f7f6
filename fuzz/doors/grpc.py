"""gRPC: every method, with messages that a client could mean, and with bytes that are none."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Any, Final, cast

from google.protobuf.message import DecodeError

from fuzz import trees, wire
from fuzz.chance import Chance
from fuzz.doors.methods import method
from fuzz.guarded import Guarded
from fuzz.pair import Pair
from fuzz.servers import Server
from fuzz.show import literal
from fuzz.wanted import Outcome, grpc_alike
from kvorum.member.api.methods import METHODS, MethodKind
from tests.e2e.auth.cases import USERS
from tests.e2e.auth.pair import outcome
from tests.harness.rpc import Reply

QUIET: Final = 0.2
"""Seconds after which a stream is not expected to say anything."""


@dataclass(frozen=True, slots=True)
class Call:
    """One call."""

    path: str
    message: bytes
    who: str = ""
    """A user of a guarded pair, or nobody."""

    @property
    def what(self) -> str:
        return f"{self.path} with {len(self.message)} bytes"

    def ask(self, server: Server) -> Any:
        client, token = server.client, server.tokens.get(self.who, "")
        metadata = [("token", token)] if token else []
        if METHODS[self.path].kind is MethodKind.UNARY:
            return client.raw(self.path, self.message, metadata=metadata)
        return client.exchange(self.path, self.message, timeout=QUIET, metadata=metadata)

    def differs(self, theirs: Reply, ours: Reply) -> str:
        old, new = (_outcome(self.path, reply) for reply in (theirs, ours))
        if grpc_alike(old, new):
            return ""
        name = self.path.rpartition("/")[2]
        return f"{name}: {old[0]} {old[1][:80]} / {new[0]} {new[1][:80]}\n{old[2]}\n---\n{new[2]}"

    def program(self) -> str:
        way = "raw" if METHODS[self.path].kind is MethodKind.UNARY else "exchange"
        who = f", metadata=[('token', {self.who}s)]" if self.who else ""
        return f"Client(member.endpoint).{way}({self.path!r}, {literal(self.message)}{who})"


def _outcome(path: str, reply: Reply) -> Outcome:
    """What has to be the same. A message can be nested deeper than the library here reads."""
    try:
        return cast(Outcome, outcome(path, reply))
    except DecodeError:
        return reply.code, reply.details, "unreadable"


class Grpc:
    name = "grpc"
    world = Pair

    def __init__(self, odd: int = wire.ODD_SHARE, broken: Sequence[bytes] = wire.BROKEN) -> None:
        self._odd = odd
        self._broken = broken

    def make(self, chance: Chance) -> Call:
        rpc = method(chance)
        message = wire.written(chance, trees.made(chance, rpc.request), self._odd, self._broken)
        return Call(rpc.path, message)


class Users(Grpc):
    """The same while users are checked, by all kinds of them."""

    name = "users"
    world = Guarded

    def make(self, chance: Chance) -> Call:
        who = chance.pick(("", *USERS))
        return replace(super().make(chance), who=who)
