"""Async calls to the Insight service of embedded members."""

from __future__ import annotations

from typing import Any

from harness.embedded_member import MemberClient
from harness.grpc_client import RpcMethod
from kvorum._member.api.method_table import METHODS

INSIGHT_SERVICE = "insightpb.Insight"
QUERY_METHODS = [
    rpc for rpc in METHODS.values() if rpc.service == INSIGHT_SERVICE and rpc.name != "Visit"
]
"""The Insight methods that return data."""


def get_insight_rpc(name: str) -> RpcMethod:
    """Look up an Insight method by name."""
    rpc = METHODS[f"/insightpb.Insight/{name}"]
    return RpcMethod(rpc.path, rpc.request, rpc.response)


async def call_insight(client: MemberClient, method: str, **fields: Any) -> Any:
    """Call an Insight method and return the response."""
    return await client.call(get_insight_rpc(method), **fields)
