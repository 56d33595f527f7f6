"""Typed calls of the service Insight."""

from __future__ import annotations

from typing import Any

from kvorum.member.api.methods import METHODS
from tests.harness.embedded import Client
from tests.harness.rpc import Rpc

SERVICE = "insightpb.Insight"
QUESTIONS = [rpc for rpc in METHODS.values() if rpc.service == SERVICE and rpc.name != "Visit"]
"""The methods of the service that ask something."""


def insight(name: str) -> Rpc:
    """A method of the service."""
    rpc = METHODS[f"/insightpb.Insight/{name}"]
    return Rpc(rpc.path, rpc.request, rpc.response)


async def ask(client: Client, method: str, **fields: Any) -> Any:
    """The answer to a question."""
    return await client.call(insight(method), **fields)
