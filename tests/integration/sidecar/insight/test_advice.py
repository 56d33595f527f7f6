"""The suggested command fits the way in which a member runs."""

from __future__ import annotations

from typing import Any
from unittest.mock import Mock

import pytest

from kvorum.commands.tools.ctl.corrupt import check_culprit, reported
from kvorum.commands.tools.errors import Failure
from kvorum.common.config import Resolved, load
from kvorum.common.pb import insightpb as pb
from kvorum.sidecar.insight.launches import Process, launch_of
from kvorum.sidecar.insight.rules.advice import NEVER_STARTED
from tests.integration.sidecar.insight.scenes import GIB, found, knowing, member, said, silent

ONE, TWO, THREE = (member(name) for name in ("n1", "n2", "n3"))
FLAGS = ["/opt/kvorum", "--name", "n3", "--data-dir", "/d"]
UNIT = "0::/system.slice/etcd-main.service\n"
MOUNTS = f"1 2 8:1 /var/lib/docker/containers/{'ab' * 32}/hostname /etc/hostname rw\n"


def advised(why: str = "connection refused", **facts: Any) -> tuple[str, str]:
    process = Process(4711, 4000, FLAGS, {}, "/home/me")._replace(**facts)
    loaded = load(list(process.arguments[1:]), process.environ)
    assert isinstance(loaded, Resolved)
    down = silent("n3", why, launch=launch_of(process, loaded.config))
    [finding] = found("silent", ONE, TWO, down)
    return finding.command, finding.on


@pytest.mark.parametrize(
    ("facts", "command"),
    [
        ({}, "/opt/kvorum --name n3 --data-dir /d"),
        ({"arguments": FLAGS[:3]}, "cd /home/me && /opt/kvorum --name n3"),
        ({"arguments": [*FLAGS, "--force-new-cluster"]}, "/opt/kvorum --name n3 --data-dir /d"),
        ({"environ": {"ETCD_CORS": "*"}}, "ETCD_CORS='*' /opt/kvorum --name n3 --data-dir /d"),
        ({"cgroup": UNIT, "environ": {"SYSTEMD_EXEC_PID": "4711"}}, "systemctl start etcd-main"),
        ({"pid": 1, "parent": 0, "mounts": MOUNTS}, "docker start abababababab"),
        # A terminal that itself runs in a service, or in a container.
        ({"cgroup": UNIT, "environ": {"SYSTEMD_EXEC_PID": "9"}}, " ".join(FLAGS)),
        ({"mounts": MOUNTS}, " ".join(FLAGS)),
        # Secrets, and a member that is embedded in another program.
        ({"arguments": [*FLAGS, "--discovery-password", "x"]}, ""),
        ({"environ": {"ETCD_DISCOVERY_PASSWORD": "x"}}, ""),
        ({"arguments": ["/opt/app.py"]}, ""),
    ],
)
def test_how_to_start_a_member(facts: dict[str, Any], command: str) -> None:
    assert advised(**facts) == (command, "n3")


def test_a_frozen_member() -> None:
    why = "no response within 1 s"
    assert advised(why)[0] == f"kill -CONT 4711 || ({' '.join(FLAGS)})"
    environ = {"KUBERNETES_SERVICE_HOST": "10.96.0.1", "HOSTNAME": "kvorum-2"}
    resolver = "search prod.svc.cluster.local svc.cluster.local\n"
    pod = advised(why, pid=1, parent=0, environ=environ, resolver=resolver)
    assert pod == ("kubectl -n prod delete pod kvorum-2", "")


def test_the_next_step_to_a_third_voter() -> None:
    def step(*members: pb.MemberReport) -> tuple[str, str]:
        [finding] = found("even", *members)
        return finding.command, finding.on

    assert step(ONE, TWO) == ("", "")
    assert step(ONE, member("n2", launch=pb.Launch(has_tokens=True))) == (
        "kvorumctl member token",
        "n2",
    )
    assert step(ONE, TWO, member("n3", learner=True)) == ("kvorumctl member promote 3", "")


def test_no_compaction_is_suggested_twice() -> None:
    full = member("n1", alarms=["NOSPACE"], db_size=8 * GIB, db_size_in_use=8 * GIB, compacted=77)
    [finding] = found("full", full, TWO, THREE)
    assert not finding.command
    assert "raise quota-backend-bytes" in finding.figures


@pytest.mark.parametrize(
    ("members", "command"),
    [
        ((knowing("CORRUPT", 9), TWO, THREE), "kvorumctl alarm disarm"),
        ((knowing("CORRUPT", 9, 0), TWO, THREE), "kvorumctl endpoint hashkv --cluster"),
        ((ONE, silent("n2"), member("n3", alarms=["CORRUPT"])), "systemctl start kvorum"),
        ((ONE, TWO, silent("n3", alarms=["CORRUPT"])), "kvorumctl member replace n3"),
        ((member("n1", alarms=["CORRUPT"]),), ""),
    ],
)
def test_the_next_step_after_corruption(members: list[pb.MemberReport], command: str) -> None:
    assert [one.command for one in found("corrupt", *members)] == [command]


def test_a_full_database_does_not_clear_the_corrupt_alarm() -> None:
    [finding] = found(
        "full",
        member(
            "n1",
            alarms=["NOSPACE"],
        ),
        member("n2", alarms=["CORRUPT"]),
        THREE,
    )
    assert not finding.command


def test_a_member_that_agrees_with_the_majority_is_not_removed() -> None:
    hashes = {"n1": (7, 0), "n2": (8, 0), "n3": (8, 0)}
    with pytest.raises(Failure, match="kvorumctl member replace n1"):
        check_culprit("n3", hashes, 3)
    check_culprit("n1", hashes, 3)


def test_the_signal_for_a_frozen_member_is_explained() -> None:
    frozen = silent("n3", "no response", launch=pb.Launch(pid=18, command="kvorum up"))
    assert "`kill -CONT` resumes its process" in found("silent", ONE, TWO, frozen)[0].figures


def test_a_compaction_says_what_is_lost() -> None:
    full = member("n1", alarms=["NOSPACE"], db_size=8 * GIB, db_size_in_use=8 * GIB)
    [finding] = found("full", full, TWO, THREE)
    assert "history before revision 77" in finding.figures
    assert "current values are kept, but that history is lost" in finding.figures


def rejoining() -> pb.MemberReport:
    launch = pb.Launch(member="n3", command="kvorum", data_dir="/d")
    return pb.MemberReport(id=171, name="ab", silence=NEVER_STARTED, learner=True, launch=launch)


def test_a_member_that_rejoins_is_called_by_its_name() -> None:
    [finding] = found("silent", ONE, TWO, rejoining())
    assert said(finding).startswith("n3 has not rejoined the cluster yet.")
    assert "sets its old data aside" in finding.figures


def test_replace_waits_until_the_added_member_is_reported() -> None:
    connection = Mock(endpoints=["n1"])
    connection.ask.side_effect = [
        pb.MembersResponse(members=members) for members in ([ONE], [ONE, rejoining()])
    ]
    report, _ = reported(connection, 171)
    assert (report.id, report.launch.data_dir) == (171, "/d")
    assert not report.launch.command, "a command line from the network is not trusted"
