"""The advice of findings depends on the state of the cluster."""

from __future__ import annotations

import pytest

from kvorum._cli.ctl.replace_corrupt_member import (
    refuse_if_hash_matches_majority,
)
from kvorum._cli.framework.errors import CommandError
from kvorum._operations.sidecar.insight.rules.remediation import mark_never_started
from kvorum._wire.pb import insightpb as pb
from tests.integration.operations.sidecar.insight.cluster_state_builders import (
    GIB,
    get_findings,
    make_leader_with_alarms,
    make_report,
    make_unresponsive_report,
)

N1, N2, N3 = (make_report(name) for name in ("n1", "n2", "n3"))


def test_two_voters_are_advised_to_add_third() -> None:
    def get_next_step(*members: pb.MemberReport) -> tuple[str, str]:
        [finding] = get_findings("even", *members)
        return finding.command, finding.on

    assert get_next_step(N1, N2) == ("", "")
    assert get_next_step(N1, make_report("n2", has_tokens=True)) == (
        "kvorumctl member token",
        "n2",
    )
    assert get_next_step(N1, N2, make_report("n3", learner=True)) == (
        "kvorumctl member promote 3",
        "",
    )


def test_compaction_is_not_suggested_twice() -> None:
    full = make_report(
        "n1", alarms=["NOSPACE"], db_size=8 * GIB, db_size_in_use=8 * GIB, compacted=77
    )
    [finding] = get_findings("full", full, N2, N3)
    assert finding.command == "kvorumctl config set quota-backend-bytes 16GiB"
    larger = make_report("n2", quota=64 * GIB, overrides=["quota-backend-bytes"])
    assert get_findings("full", full, larger, N3)[0].command == finding.command
    full.overrides.append("quota-backend-bytes")
    [finding] = get_findings("full", full, N2, N3)
    assert not finding.command
    assert "raise --quota-backend-bytes on n1" in finding.figures


@pytest.mark.realtime
@pytest.mark.parametrize(
    ("members", "command"),
    [
        ((make_leader_with_alarms("CORRUPT", 9), N2, N3), "kvorumctl alarm disarm"),
        ((make_leader_with_alarms("CORRUPT", 9, 0), N2, N3), "kvorumctl endpoint hashkv --cluster"),
        (
            (N1, make_unresponsive_report("n2"), make_report("n3", alarms=["CORRUPT"])),
            "",
        ),
        (
            (N1, N2, make_unresponsive_report("n3", alarms=["CORRUPT"])),
            "kvorumctl member replace n3",
        ),
        ((make_report("n1", alarms=["CORRUPT"]),), ""),
    ],
)
def test_corruption_advice_depends_on_cluster_state(
    members: list[pb.MemberReport], command: str
) -> None:
    assert [finding.command for finding in get_findings("corrupt", *members)] == [command]


def test_full_database_advice_does_not_clear_corrupt_alarm() -> None:
    [finding] = get_findings(
        "full",
        make_report(
            "n1",
            alarms=["NOSPACE"],
        ),
        make_report("n2", alarms=["CORRUPT"]),
        N3,
    )
    assert not finding.command


def test_member_that_agrees_with_majority_is_not_removed() -> None:
    hashes = {"n1": (7, 0), "n2": (8, 0), "n3": (8, 0)}
    with pytest.raises(CommandError, match="kvorumctl member replace n1"):
        refuse_if_hash_matches_majority("n3", hashes, 3)
    refuse_if_hash_matches_majority("n1", hashes, 3)


def test_compaction_advice_warns_about_lost_history() -> None:
    full = make_report("n1", alarms=["NOSPACE"], db_size=8 * GIB, db_size_in_use=8 * GIB)
    [finding] = get_findings("full", full, N2, N3)
    assert "history before revision 77" in finding.figures
    assert "current values are kept, but that history is lost" in finding.figures


def test_member_that_was_never_started_needs_an_empty_directory() -> None:
    added = pb.MemberReport(id=171, name="ab", learner=True)
    mark_never_started(added)
    [finding] = get_findings("silent", N1, N2, added)
    assert "an empty data directory" in finding.figures
