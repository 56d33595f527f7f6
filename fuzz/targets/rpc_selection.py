"""Selects which RPCs are fuzzed, and how often."""

from __future__ import annotations

from typing import Final

from fuzz.replayable_random_source import ReplayableRandomSource
from kvorum._member.api.method_table import METHODS, MethodSpec

EXCLUDED_METHODS: Final = frozenset(
    (
        "MemberAdd",  # the new member never starts, so the cluster loses quorum
        "Lock",  # can block, and the lock key contains the lease ID
        "Campaign",
        "Observe",
        "Proclaim",  # if the request has no lease, etcd grants one with an unpredictable ID
        "Alarm",  # a NOSPACE alarm would make all later writes fail
        "Snapshot",
    )
)
"""Methods that are excluded because calling them repeatedly would not give comparable results on
the two servers."""

COMPARED_RPCS: Final = tuple(rpc for rpc in METHODS.values() if rpc.name not in EXCLUDED_METHODS)
KV_RPCS: Final = tuple(rpc for rpc in COMPARED_RPCS if rpc.service == "etcdserverpb.KV")
TXN_RPCS: Final = tuple(rpc for rpc in KV_RPCS if rpc.name == "Txn")
"""Transactions, which can contain the other KV operations."""
INSIGHT_RPCS: Final = tuple(rpc for rpc in COMPARED_RPCS if rpc.service == "insightpb.Insight")


def pick_rpc(choices: ReplayableRandomSource, gateway: bool = False) -> MethodSpec:
    """Pick an RPC. Half of the time, choose from the KV service, because it has the most behavior
    to test."""
    candidates = KV_RPCS if choices.percent_chance(50) else COMPARED_RPCS
    return choices.pick([rpc for rpc in candidates if rpc.gateway_paths or not gateway])


def pick_expensive_rpc(choices: ReplayableRandomSource) -> MethodSpec:
    """Pick a potentially expensive RPC, favoring KV requests and dashboard queries."""
    return choices.pick(choices.pick((KV_RPCS, TXN_RPCS, INSIGHT_RPCS, COMPARED_RPCS)))
