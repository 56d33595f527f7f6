"""Bugs that are planted one at a time, to verify that the simulation finds them."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Final, NamedTuple
from unittest.mock import patch

from kvorum._hosting.autocluster import (
    bootstrap_protocol,
    diagnosis,
    founding,
    identity,
    local_node,
    membership_controller,
    membership_policy,
    standby,
)
from kvorum._hosting.autocluster.bootstrap_protocol import (
    BootstrapProposal,
    NodeStatusMessage,
    PeerStatuses,
    _find_remaining_data,
)
from kvorum._hosting.autocluster.founding import _restore
from kvorum._hosting.autocluster.inspection import JoinInspection
from kvorum._hosting.autocluster.local_node import LocalNode
from kvorum._hosting.autocluster.membership_policy import (
    LearnerProgress,
    MemberHealth,
    MembershipChange,
)
from kvorum._hosting.autocluster.node_addresses import ResolvedAddress
from kvorum._operations.backup import lineage
from sim.lifecycle.run import Report, run_seed

MAX_SEEDS: Final = 20_000


class Bug(NamedTuple):
    owner: Any
    function: str
    replacement: Any
    symptom: str


def _trust_one_lookup(listed: Sequence[ResolvedAddress], *_: object) -> tuple[str, str]:
    return next((entry.address for entry in listed if entry.local_ips), ""), ""


def _never_restore_known_cluster(own: NodeStatusMessage, others: PeerStatuses) -> str:
    return own.state.cluster or bootstrap_protocol.find_blocker(own, others)


def _ignore_known_members(own: NodeStatusMessage, statuses: PeerStatuses) -> str:
    return _find_remaining_data(own._replace(known_members=()), statuses)


def _restore_with_own_password(node: LocalNode, proposal: BootstrapProposal, cluster: Any) -> None:
    _restore(node, proposal._replace(password_hash=node.access.password), cluster)


def _hurry_for_handover(
    members: Sequence[MemberHealth], *arguments: Any, **options: Any
) -> MembershipChange | None:
    if any(member.is_leaving for member in members):
        options["replace_after"] = 3
    return membership_policy.plan_membership_change(members, *arguments, **options)


BUGS: Final = {
    "listen-on-loopback": Bug(
        identity, "choose_listen_host", lambda own, _: [*own.local_ips, "0.0.0.0"][0], "by itself"
    ),
    "rename-on-stale-dns": Bug(identity, "choose_address", _trust_one_lookup, "renamed itself"),
    "match-by-address": Bug(identity, "locate", lambda member, *_: member, "return by itself"),
    "restore-newest-cluster": Bug(
        lineage, "find_lines", lambda found, *_, **__: found[-1:], "archived"
    ),
    "no-staggered-restore": Bug(
        standby, "find_blocker", _never_restore_known_cluster, "restore by"
    ),
    "restore-beside-data": Bug(
        bootstrap_protocol, "_find_remaining_data", lambda *_: "", "with data"
    ),
    "forget-members": Bug(
        bootstrap_protocol, "_find_remaining_data", _ignore_known_members, "a silent instance"
    ),
    "ignore-backups": Bug(standby, "choose_backup", lambda _: "", "ignores the backups"),
    "ignore-other-cluster": Bug(diagnosis, "find_conflict", lambda *_: "", "beside its successor"),
    "recover-older-log": Bug(JoinInspection, "get_last_entry", lambda *_: None, "a newer log"),
    "own-passwords": Bug(founding, "_restore", _restore_with_own_password, "different data"),
    "ignore-duplicates": Bug(diagnosis, "find_duplicates", lambda _: {}, "beside its duplicate"),
    "trust-any-learner": Bug(LearnerProgress, "is_stalled", lambda *_: False, "a broken standby"),
    "ignore-progress": Bug(LearnerProgress, "update", lambda self, *_: self, "a slow learner"),
    "hurry-for-handover": Bug(
        membership_controller, "plan_membership_change", _hurry_for_handover, "needs a recovery"
    ),
    "remove-absent-member": Bug(membership_policy, "_list_removable", list, "too early"),
    "restart-at-once": Bug(
        local_node, "find_restart_blockers", lambda *_: set(), "restarted at once"
    ),
    "believe-old-members": Bug(
        membership_controller.MembershipController,
        "_may_be_only_member",
        lambda *_: False,
        "given up its data",
    ),
}


def find_bug(name: str) -> Report | None:
    """Return the first run that shows the bug's symptom, and passes without the bug."""
    bug = BUGS[name]
    for seed in range(1, MAX_SEEDS):
        with patch.object(bug.owner, bug.function, bug.replacement):
            report = run_seed(seed)
        if bug.symptom in report.violation.partition("\n")[0] and not run_seed(seed).violation:
            return report
    return None
