"""Each rule, with a cluster in which it finds something, and one in which it must not."""

from __future__ import annotations

from typing import Any

import pytest

from kvorum.commands.tools.ctl.doctor import lines
from kvorum.common.pb import insightpb as pb
from kvorum.sidecar.insight.rules.diagnosis import AFTER, RULES
from tests.integration.sidecar.insight.scenes import (
    DAY,
    GIB,
    NOW,
    found,
    look,
    member,
    plain,
    said,
    silent,
)

ONE, TWO, THREE = (member(name) for name in ("n1", "n2", "n3"))


def test_nothing_is_wrong_with_a_cluster_that_is_well() -> None:
    response = look()
    assert not response.findings
    assert not response.next
    assert response.checks == len(RULES) == len(AFTER)


# --- who is missing ------------------------------------------------------------------------------


def test_without_a_majority_it_is_said_whom_to_start() -> None:
    left = member("n1", leader=0, state=pb.MemberReport.CANDIDATE)
    start, alone = found("no-majority", left, silent("n2"), silent("n3", "no route to host"))
    assert said(start) == (
        "The cluster has lost its majority, so writes are refused. Start n2 or n3 again. Writes"
        " then resume within seconds."
    )
    assert start.severity == pb.FAILING
    assert (start.command, start.on) == ("systemctl start kvorum", "n2")
    # n3 went first, and could be spared.
    assert start.since == NOW - 120_000
    assert said(alone).startswith(
        "Only if n2 and n3 are permanently lost, rebuild the cluster from n1."
    )


@pytest.mark.parametrize(
    ("missing", "who"), [(3, "n3, n4 or n5"), (4, "two of n2, n3, n4 and n5"), (5, None)]
)
def test_as_many_are_started_as_are_needed(missing: int, who: str | None) -> None:
    names = ["n1", "n2", "n3", "n4", "n5"]
    members = [member(name) for name in names[: 5 - missing]]
    members += [silent(name) for name in names[5 - missing :]]
    first = found("no-majority", *members)[0]
    assert first.figures.startswith(f"Start {who or 'three of n1, n2, n3, n4 and n5'} again.")


def test_a_member_that_can_be_spared_is_only_silent() -> None:
    members = (ONE, TWO, silent("n3", "no response within 1 s"))
    assert not found("no-majority", *members)
    [finding] = found("silent", *members)
    assert said(finding) == (
        "n3 is not responding. No response within 1 s. If another member fails, writes will stop."
        " If its machine is permanently lost, run `kvorumctl member replace n3`."
    )
    assert (finding.severity, finding.member, finding.column) == (pb.WARNING, "n3", "state")
    # Something listens there, so starting it would do nothing.
    assert finding.command == "systemctl restart kvorum"


def test_a_silent_learner_costs_no_vote() -> None:
    members = (ONE, TWO, THREE, silent("n4", learner=True))
    [finding] = found("silent", *members)
    assert said(finding) == "n4 is not responding. Connection refused."
    assert not found("even", *members)


def test_members_that_have_no_leader() -> None:
    lost = [member(n, leader=0, state=pb.MemberReport.CANDIDATE) for n in ("n1", "n2", "n3")]
    [finding] = found("no-leader", *lost)
    assert said(finding).startswith("The cluster has no leader. Three members are responding.")


def test_an_even_number_of_voters() -> None:
    [two] = found("even", ONE, TWO)
    assert said(two) == (
        "The cluster has two voting members. It survives no failures. With three, it would survive"
        " one. Add one with `kvorumctl member add NAME --learner --peer-urls URL`."
    )
    assert two.severity == pb.WARNING
    [four] = found("even", ONE, TWO, THREE, member("n4"))
    assert said(four) == (
        "The cluster has four voting members. It survives one failure. With five, it would survive"
        " two. Add one with `kvorumctl member add NAME --learner --peer-urls URL`."
    )
    assert four.severity == pb.LATER


def test_a_learner_that_stays_one() -> None:
    new = member("n4", learner=True, started=NOW - 60_000)
    assert not found("learner", ONE, TWO, THREE, new)
    old = member("n4", learner=True)
    [finding] = found("learner", ONE, TWO, THREE, old)
    assert finding.command == "kvorumctl member promote 4"
    late = member("n4", learner=True, behind=50_000)
    assert not found("learner", ONE, TWO, THREE, late)


# --- who differs ---------------------------------------------------------------------------------


def test_one_slow_disk_among_quick_ones() -> None:
    history = [0.005] * 38 + [0.3] * 22
    slow = member("n2", sync_p50=0.29, sync_p99=0.331, sync_history=history)
    [finding] = found("slow-disk", ONE, slow, THREE)
    assert said(finding) == (
        "n2's disk is slow. Log sync p99 is 331 ms, compared to 5 ms on n1 and n3."
    )
    assert (finding.severity, finding.column) == (pb.FAILING, "sync_p99")
    assert finding.command == "kvorumctl member replace n2"
    assert finding.since == NOW - 21 * 60_000


def test_a_disk_that_damages_data() -> None:
    [finding] = found("damaged-disk", ONE, member("n2", repaired=3), THREE)
    assert said(finding) == (
        "n2's disk damages data. 3 records were repaired with the other members' copies."
    )
    assert finding.command == "kvorumctl member replace n2"


def test_all_disks_are_slow() -> None:
    [finding] = found("slow-disk", *(member(n, sync_p99=0.2) for n in ("n1", "n2", "n3")))
    assert said(finding) == (
        "All disks are slow. Log sync p99 is 200 ms; less than 20 ms is normal."
    )
    assert not finding.command
    # The median is what writes wait for.
    assert finding.severity == pb.WARNING


def test_the_only_disk_is_slow() -> None:
    [finding] = found("slow-disk", member("n1", sync_p99=0.2))
    assert said(finding) == (
        "n1's disk is slow. Log sync p99 is 200 ms; less than 20 ms is normal."
    )


def test_a_disk_that_is_little_slower_than_slow_others() -> None:
    assert not found("slow-disk", member("n1", sync_p99=0.09), member("n2", sync_p99=0.11))


def test_a_member_that_does_not_keep_up() -> None:
    [finding] = found("behind", ONE, member("n2", behind=3900), THREE)
    assert finding.fault == "n2 is 3,900 log entries behind."
    assert not found("behind", ONE, member("n2", behind=900), THREE)
    # At 30,000 writes a second, that is 50 ms.
    assert not found("behind", member("n1", calls=30_000.0), member("n2", behind=1500), THREE)


def test_a_clock_is_off_and_it_may_be_that_of_the_member_that_was_asked() -> None:
    [ahead] = found("clock", ONE, member("n2", clock_offset=90.0), THREE)
    assert said(ahead) == ("n2's clock is wrong. It is 90 s ahead of the other members' clocks.")
    asked = member("n1", clock_offset=0.0)
    others = [member(name, clock_offset=5.0) for name in ("n2", "n3")]
    [behind] = found("clock", asked, *others)
    assert said(behind) == ("n1's clock is wrong. It is 5 s behind the other members' clocks.")
    assert (behind.command, behind.on) == ("timedatectl set-ntp true", "n1")


def test_another_release_than_the_others() -> None:
    [finding] = found("version", ONE, TWO, member("n3", release="kvorum 0.9.1"))
    assert said(finding) == (
        "n3 runs a different release. It runs kvorum 0.9.1, but n1 and n2 run kvorum 0.9.2."
    )
    [foreign] = found("version", ONE, TWO, member("n3", release="etcd", version="3.5.21"))
    assert "It runs etcd 3.5.21" in foreign.figures


def test_clients_of_one_member_wait_long() -> None:
    quick = [member(name, call_p99=0.009) for name in ("n1", "n3")]
    [finding] = found("slow-calls", *quick, member("n2", call_p99=1.9))
    assert said(finding).startswith(
        "Requests to n2 are slow. Their p99 latency is 1.9 s, compared to 9 ms on n1 and n3."
    )
    assert "run `kvorumctl top`" in finding.figures


def test_a_member_without_time() -> None:
    [finding] = found("busy", ONE, member("n2", cpu=0.99, calls=12_000.0), THREE)
    assert said(finding) == (
        "n2 is at its CPU limit. It is using 99% of one core to serve 12,000 requests per second."
    )


# --- room ----------------------------------------------------------------------------------------


def full(**fields: int) -> pb.MemberReport:
    return member("n1", alarms=["NOSPACE"], **({"db_size": 8 * GIB} | fields))


def test_the_next_step_out_of_a_full_database() -> None:
    kept = pb.SpaceResponse(
        retentions=[
            pb.Retention(seconds=3600, revision=60, freed=3 * GIB),
            pb.Retention(seconds=86400, revision=50, freed=2 * GIB),
        ]
    )
    steps = [
        (full(db_size_in_use=8 * GIB), None, "kvorumctl compaction 77 --physical"),
        (full(db_size_in_use=8 * GIB), kept, "kvorumctl compaction 50 --physical"),
        (full(db_size_in_use=2 * GIB), None, "kvorumctl defrag --cluster"),
        (full(db_size=2 * GIB, db_size_in_use=2 * GIB), None, "kvorumctl alarm disarm"),
    ]
    for report, space, command in steps:
        [finding] = found("full", report, TWO, THREE, space=space)
        assert finding.severity == pb.FAILING
        assert finding.command == command
        assert finding.fault.startswith("Writes are refused")


@pytest.mark.parametrize(("used", "severity"), [(6.7, pb.WARNING), (7.8, pb.FAILING)])
def test_a_database_that_is_nearly_full(used: float, severity: int) -> None:
    size = round(used * GIB)
    [finding] = found("nearly-full", member("n1", db_size=size, db_size_in_use=size), TWO, THREE)
    assert finding.severity == severity
    assert finding.fault == "The database is nearly full."


def test_when_the_database_will_be_full_and_what_grows() -> None:
    grows = pb.PrefixSize(prefix=b"/app/sessions/", growth=39 << 20)
    space = pb.SpaceResponse(full_in=41 * 86400.0, growth=78 << 20, prefixes=[grows])
    [later] = found("growing", space=space)
    assert said(later) == (
        "The database is filling up. It grows by 78 MiB per day, half of it under /app/sessions/."
    )
    assert later.since == NOW + 41 * DAY
    space.full_in = 3 * 86400.0
    assert not found("growing", space=space)
    [soon] = found("nearly-full", space=space)
    assert soon.severity == pb.WARNING
    assert plain(soon.fault) == "The database will be full in 3 days."


def test_little_room_on_a_disk() -> None:
    [finding] = found("low-disk", member("n1", disk_free=12 * GIB), TWO, THREE)
    assert said(finding) == (
        "n1's disk is nearly full. 12 GiB of 500 GiB is free. If the disk fills up, the member"
        " stops. Delete other files on it, or enlarge it."
    )
    [urgent] = found("low-disk", member("n1", disk_free=GIB // 2), TWO, THREE)
    assert urgent.severity == pb.FAILING
    # A tenth of a large disk is much.
    assert not found("low-disk", member("n1", disk_free=400 * GIB, disk_size=5000 * GIB))


def test_data_that_differs() -> None:
    [finding] = found("corrupt", ONE, member("n2", alarms=["CORRUPT"]), THREE)
    assert finding.severity == pb.FAILING
    assert finding.command == "kvorumctl member replace n2"


# --- certificates --------------------------------------------------------------------------------


def certified(name: str, days: float) -> pb.MemberReport:
    ends = NOW + round(days * DAY)
    uses = ("server", "peer")
    files = [pb.Certificate(use=use, file="/n.pem", name=name, ends=ends) for use in uses]
    authority = pb.Certificate(use="peer CA", file="/ca.pem", ends=NOW + 900 * DAY)
    return member(name, certificates=[*files, authority])


def test_a_certificate_that_ends() -> None:
    members = [certified("n1", 212), certified("n2", 212), certified("n3", 12)]
    [finding] = found("certificate", *members)
    assert said(finding) == (
        "A certificate on n3 expires in 12 days. It is the server and peer certificate: /n.pem."
        " Replace the file. No restart is needed."
    )
    [ended] = found("certificate", certified("n1", -1))
    assert (ended.severity, ended.fault) == (pb.FAILING, "A certificate on n1 has expired.")


def test_the_certificate_that_ends_next() -> None:
    members = [certified("n1", 212), certified("n2", 212), certified("n3", 64)]
    assert not found("certificate", *members)
    [later] = found("certificate-later", *members)
    assert later.since == NOW + 64 * DAY
    assert later.figures.startswith("Replace the file")
    members[2].certificates[0].renews = True
    assert found("certificate-later", *members)[0].figures.startswith("The member will renew it")
    assert "will expire" in "".join(lines(look(*members)))
    assert "will expire" not in "".join(lines(look(*members[1:], silent("n1"))))


# --- senders -------------------------------------------------------------------------------------


def sends(calls: float, size: float = 62e6, method: str = "Range") -> pb.TrafficResponse:
    app = pb.Load(
        user="app", address="10.0.3.7", prefix=b"/app/", calls=calls, bytes=size, method=method
    )
    return pb.TrafficResponse(senders=[app], all=pb.Load(calls=calls + 300, bytes=size + 6e6))


def test_one_user_floods() -> None:
    [finding] = found("flood", traffic=sends(1900), usual=sends(44))
    assert said(finding) == (
        "User app is flooding the cluster. 10.0.3.7 sends 1,900 requests/s under /app/ (62 MB/s,"
        " 91% of traffic). Consider a watch."
    )
    assert (finding.user, finding.link) == ("app", "#/traffic?user=app")


def test_what_is_usual_or_little_is_no_flood() -> None:
    assert not found("flood", traffic=sends(1900), usual=sends(1800))
    assert not found("flood", traffic=sends(40, 1e5), usual=sends(1, 1e3))


def test_a_loop_over_large_values_on_a_busy_machine_is_a_flood() -> None:
    quiet = sends(1, 1e3)
    assert found("flood", traffic=sends(8, 8e6), usual=quiet)
    assert not found("flood", traffic=sends(8, 8e6), usual=sends(7, 7e6))
    assert not found("flood", traffic=sends(0.2, 8e6), usual=quiet)


def test_usual_traffic_that_a_member_cannot_take() -> None:
    members = (ONE, member("n2", cpu=1.0), THREE)
    assert found("flood", *members, traffic=sends(1900), usual=sends(1800))


def test_backups_that_are_late_or_no_good() -> None:
    def report(**fields: Any) -> pb.MemberReport:
        return member("n1", backup=pb.BackupReport(member=1, taking=True, **fields))

    assert not found("backup-late", report(newest=NOW - 9000))
    [late] = found("backup-late", report(newest=NOW - 720_000, errors=["upload: s3://b is down"]))
    assert said(late) == "Backups are 12 min behind. Upload: s3://b is down."
    assert late.severity == pb.WARNING
    [never] = found("backup-late", report())
    assert (said(never), never.severity) == (
        "There are no backups. No member has reported an error.",
        pb.FAILING,
    )
    # Who has just started does not know yet.
    assert not found("backup-late", member("n1", backup=pb.BackupReport(), started=NOW - 9000))
    [bad] = found("backup-bad", report(newest=NOW, damage="x is damaged: it is empty"))
    assert bad.severity == pb.FAILING


def test_a_flood_of_bytes_beside_a_client_with_more_requests() -> None:
    def traffic(size: float) -> pb.TrafficResponse:
        web = pb.Load(user="web", address="10.0.0.1", calls=900, bytes=1e6)
        hog = pb.Load(user="hog", address="10.0.0.9", calls=100, bytes=size)
        return pb.TrafficResponse(senders=[web, hog], all=pb.Load(calls=1000, bytes=1e6 + size))

    assert [one.user for one in found("flood", traffic=traffic(99e6), usual=traffic(1e5))] == [
        "hog"
    ]
    assert not found("flood", traffic=traffic(99e6), usual=traffic(90e6))


def test_growth_is_not_blamed_on_the_empty_prefix() -> None:
    space = pb.SpaceResponse(growth=GIB, full_in=30 * 86400, prefixes=[pb.PrefixSize(growth=GIB)])
    assert plain(look(space=space).next[0].figures) == "It grows by 1 GiB per day."
