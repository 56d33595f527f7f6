"""Which methods are asked, and how often."""

from __future__ import annotations

from typing import Final

from fuzz.chance import ChoiceSource
from kvorum.member.api.methods import METHODS, MethodSpec

EXCLUDED_METHODS: Final = frozenset(
    (
        "MemberAdd",  # one that never starts, and the cluster has no quorum any more
        "Lock",  # waits, and has the lease's number in the key's name
        "Campaign",
        "Observe",
        "Proclaim",  # without a lease, etcd takes one with a number of its own
        "Alarm",  # one without room refuses all that comes after it
        "Snapshot",
    )
)
"""What two servers cannot be asked side by side, over and over."""

COMPARED_RPCS: Final = tuple(rpc for rpc in METHODS.values() if rpc.name not in EXCLUDED_METHODS)
KV_RPCS: Final = tuple(rpc for rpc in COMPARED_RPCS if rpc.service == "etcdserverpb.KV")
TXN_RPCS: Final = tuple(rpc for rpc in KV_RPCS if rpc.name == "Txn")
"""What can have all of these in it."""
INSIGHT_RPCS: Final = tuple(rpc for rpc in COMPARED_RPCS if rpc.service == "insightpb.Insight")


def pick_rpc(choices: ChoiceSource, gateway: bool = False) -> MethodSpec:
    """One of them; every other time one on keys, which has the most to try."""
    candidates = KV_RPCS if choices.percent_chance(50) else COMPARED_RPCS
    return choices.pick([rpc for rpc in candidates if rpc.gateway_paths or not gateway])


def pick_expensive_rpc(choices: ChoiceSource) -> MethodSpec:
    """One that may cause much work: most read many keys, or ask what the dashboard asks."""
    return choices.pick(choices.pick((KV_RPCS, TXN_RPCS, INSIGHT_RPCS, COMPARED_RPCS)))
