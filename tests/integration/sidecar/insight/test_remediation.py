"""Suggested commands match the way the member was launched."""

from __future__ import annotations

from typing import Any

import pytest

from kvorum.cli.ctl.replace_corrupt_member import (
    refuse_if_hash_matches_majority,
)
from kvorum.cli.framework.errors import CommandError
from kvorum.config import ResolvedConfig, load_config
from kvorum.pb import insightpb as pb
from kvorum.sidecar.insight.launch_info import ProcessInfo, detect_launch_info
from kvorum.sidecar.insight.rules.remediation import NEVER_STARTED
from tests.integration.sidecar.insight.cluster_state_builders import (
    GIB,
    format_finding,
    get_findings,
    make_leader_with_alarms,
    make_report,
    make_unresponsive_report,
)

N1, N2, N3 = (make_report(name) for name in ("n1", "n2", "n3"))
COMMAND_LINE = ["/opt/kvorum", "--name", "n3", "--data-dir", "/d"]
SYSTEMD_CGROUP = "0::/system.slice/etcd-main.service\n"
DOCKER_MOUNTS = f"1 2 8:1 /var/lib/docker/containers/{'ab' * 32}/hostname /etc/hostname rw\n"


def get_suggested_command(reason: str = "connection refused", **overrides: Any) -> tuple[str, str]:
    process = ProcessInfo(4711, 4000, COMMAND_LINE, {}, "/home/me")._replace(**overrides)
    loaded = load_config(list(process.arguments[1:]), process.environ)
    assert isinstance(loaded, ResolvedConfig)
    down = make_unresponsive_report("n3", reason, launch=detect_launch_info(process, loaded.config))
    [finding] = get_findings("silent", N1, N2, down)
    return finding.command, finding.on


@pytest.mark.parametrize(
    ("overrides", "command"),
    [
        ({}, "/opt/kvorum --name n3 --data-dir /d"),
        ({"arguments": COMMAND_LINE[:3]}, "cd /home/me && /opt/kvorum --name n3"),
        (
            {"arguments": [*COMMAND_LINE, "--force-new-cluster"]},
            "/opt/kvorum --name n3 --data-dir /d",
        ),
        ({"environ": {"ETCD_CORS": "*"}}, "ETCD_CORS='*' /opt/kvorum --name n3 --data-dir /d"),
        (
            {"cgroup": SYSTEMD_CGROUP, "environ": {"SYSTEMD_EXEC_PID": "4711"}},
            "systemctl start etcd-main",
        ),
        ({"pid": 1, "parent_pid": 0, "mounts": DOCKER_MOUNTS}, "docker start abababababab"),
        # The member was started from a shell inside a service or a container.
        ({"cgroup": SYSTEMD_CGROUP, "environ": {"SYSTEMD_EXEC_PID": "9"}}, " ".join(COMMAND_LINE)),
        ({"mounts": DOCKER_MOUNTS}, " ".join(COMMAND_LINE)),
        # No command is suggested if it would contain a secret, or if the member is embedded in an
        # application.
        ({"arguments": [*COMMAND_LINE, "--discovery-password", "x"]}, ""),
        ({"environ": {"ETCD_DISCOVERY_PASSWORD": "x"}}, ""),
        ({"arguments": ["/opt/app.py"]}, ""),
    ],
)
def test_start_command_matches_launch_method(overrides: dict[str, Any], command: str) -> None:
    assert get_suggested_command(**overrides) == (command, "n3")


def test_frozen_member_is_resumed_or_restarted() -> None:
    reason = "no response within 1 s"
    assert get_suggested_command(reason)[0] == f"kill -CONT 4711 || ({' '.join(COMMAND_LINE)})"
    environ = {"KUBERNETES_SERVICE_HOST": "10.96.0.1", "HOSTNAME": "kvorum-2"}
    resolver = "search prod.svc.cluster.local svc.cluster.local\n"
    pod = get_suggested_command(reason, pid=1, parent_pid=0, environ=environ, resolv_conf=resolver)
    assert pod == ("kubectl -n prod delete pod kvorum-2", "")


def test_two_voters_are_advised_to_add_third() -> None:
    def get_next_step(*members: pb.MemberReport) -> tuple[str, str]:
        [finding] = get_findings("even", *members)
        return finding.command, finding.on

    assert get_next_step(N1, N2) == ("", "")
    assert get_next_step(N1, make_report("n2", launch=pb.Launch(has_tokens=True))) == (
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


@pytest.mark.parametrize(
    ("members", "command"),
    [
        ((make_leader_with_alarms("CORRUPT", 9), N2, N3), "kvorumctl alarm disarm"),
        ((make_leader_with_alarms("CORRUPT", 9, 0), N2, N3), "kvorumctl endpoint hashkv --cluster"),
        (
            (N1, make_unresponsive_report("n2"), make_report("n3", alarms=["CORRUPT"])),
            "systemctl start kvorum",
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


def test_frozen_member_advice_explains_sigcont() -> None:
    frozen = make_unresponsive_report(
        "n3", "no response", launch=pb.Launch(pid=18, command="kvorum up")
    )
    assert "`kill -CONT` resumes its process" in get_findings("silent", N1, N2, frozen)[0].figures


def test_compaction_advice_warns_about_lost_history() -> None:
    full = make_report("n1", alarms=["NOSPACE"], db_size=8 * GIB, db_size_in_use=8 * GIB)
    [finding] = get_findings("full", full, N2, N3)
    assert "history before revision 77" in finding.figures
    assert "current values are kept, but that history is lost" in finding.figures


def make_rejoining_report() -> pb.MemberReport:
    launch = pb.Launch(member="n3", command="kvorum", data_dir="/d")
    return pb.MemberReport(id=171, name="ab", silence=NEVER_STARTED, learner=True, launch=launch)


def test_rejoining_member_is_identified_by_name() -> None:
    [finding] = get_findings("silent", N1, N2, make_rejoining_report())
    assert format_finding(finding).startswith("n3 has not rejoined the cluster yet.")
    assert "an empty data directory" in finding.figures
