"""Many calls at once, to a member with a full database."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any, Final

from fuzz import trees, wire
from fuzz.case import Case, Visit
from fuzz.chance import Chance
from fuzz.doors.gateway import posted
from fuzz.doors.grpc import Call
from fuzz.doors.methods import dear
from fuzz.filled import Filled
from fuzz.interesting import BURSTS, NUMBER
from fuzz.servers import Server
from kvorum.member.api.methods import MethodKind
from tests.e2e.auth.cases import USERS

MOST: Final = 48 << 20
"""Bytes of a burst."""


@dataclass(frozen=True, slots=True)
class Burst:
    """The same call many times at once, each with its own number in its names."""

    call: Call
    times: int

    @property
    def what(self) -> str:
        return f"{self.times} times {self.call.what}"

    def messages(self) -> list[bytes]:
        message = self.call.message
        return [message.replace(NUMBER, b"%06d" % number) for number in range(self.times)]

    def ask(self, server: Server) -> Any:
        token = server.tokens.get(self.call.who, "")
        metadata = [("token", token)] if token else []
        return server.client.at_once(self.call.path, self.messages(), metadata=metadata)

    def differs(self, theirs: Any, ours: Any) -> str:
        return ""

    def program(self) -> str:
        times = f"# {self.times} times at once, {NUMBER!r} being each call's number:"
        return f"{times}\n{self.call.program()}"


class Crowd:
    name = "crowd"
    world = Filled

    def make(self, chance: Chance) -> Visit:
        return Visit(tuple(self._step(chance) for _ in range(1 + chance.below(3))))

    def _step(self, chance: Chance) -> Case:
        who, rpc = chance.pick(("root", "root", "roleless", *USERS)), dear(chance)
        if rpc.gateway and chance.often(30):
            return posted(chance, rpc, who)
        message = wire.written(chance, trees.made(chance, rpc.request))
        call = Call(rpc.path, message, who)
        if rpc.kind is not MethodKind.UNARY:
            return call
        return Burst(call, min(chance.pick(BURSTS), MOST // (len(message) + 1) + 1))
