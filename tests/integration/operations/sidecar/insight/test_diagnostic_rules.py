"""Test each diagnostic rule with cluster states that must trigger it, and with others that must
not."""

from __future__ import annotations

from typing import Any

import pytest

from kvorum._cli.ctl.doctor.command import compute_exit_code, format_diagnosis
from kvorum._operations.sidecar.insight.rules.formatting import format_traffic_bytes
from kvorum._operations.sidecar.insight.rules.quota import suggest_larger_quota
from kvorum._operations.sidecar.insight.rules.rule_engine import RESOLVED_TEXTS, RULES
from kvorum._wire.pb import insightpb as pb
from tests.integration.operations.sidecar.insight.cluster_state_builders import (
    DAY_MS,
    GIB,
    NOW_MS,
    diagnose_members,
    format_finding,
    get_findings,
    make_cluster_state,
    make_report,
    make_unresponsive_report,
    normalize_spaces,
)

N1, N2, N3 = (make_report(name) for name in ("n1", "n2", "n3"))


def test_healthy_cluster_has_no_findings() -> None:
    response = diagnose_members()
    assert not response.findings
    assert not response.next
    assert response.checks == len(RULES) == len(RESOLVED_TEXTS)


def test_uncompiled_members_get_one_note() -> None:
    checkout = make_report("n2", build_missing=True)
    installed = make_report("n3", build_missing=True, from_wheel=True)
    response = diagnose_members(N1, checkout, installed)
    [note] = response.findings
    assert note.fault == "n2 and n3 are not compiled."
    assert (note.command, note.on) == ("make setup", "n2")
    assert compute_exit_code(response) == 0
    [note] = get_findings("uncompiled", N1, N2, installed)
    assert (note.command, note.on) == ("KVORUM_COMPILE=1 pip install '.[server]'", "n3")


# --- quorum -------------------------------------------------------------------------------------


def test_lost_majority_finding_names_members_to_start() -> None:
    survivor = make_report("n1", leader=0, state=pb.MemberReport.CANDIDATE)
    start, rebuild = get_findings(
        "no-majority",
        survivor,
        make_unresponsive_report("n2"),
        make_unresponsive_report("n3", "no route to host"),
    )
    assert format_finding(start) == (
        "The cluster has lost its majority, so writes are refused. Start n2 or n3 again. Writes"
        " then resume within seconds."
    )
    assert start.severity == pb.FAILING
    # n3 failed first, but the majority was not lost until n2 failed.
    assert start.since == NOW_MS - 120_000
    assert format_finding(rebuild).startswith(
        "Only if n2 and n3 are permanently lost, rebuild the cluster from n1."
    )


@pytest.mark.parametrize(
    ("missing", "expected"), [(3, "n3, n4 or n5"), (4, "two of n2, n3, n4 and n5"), (5, None)]
)
def test_lost_majority_finding_says_how_many_members_to_start(
    missing: int, expected: str | None
) -> None:
    names = ["n1", "n2", "n3", "n4", "n5"]
    members = [make_report(name) for name in names[: 5 - missing]]
    members += [make_unresponsive_report(name) for name in names[5 - missing :]]
    first = get_findings("no-majority", *members)[0]
    assert first.figures.startswith(f"Start {expected or 'three of n1, n2, n3, n4 and n5'} again.")


def test_one_unresponsive_member_is_only_warning() -> None:
    members = (N1, N2, make_unresponsive_report("n3", "no response within 1 s"))
    assert not get_findings("no-majority", *members)
    [finding] = get_findings("silent", *members)
    assert format_finding(finding) == (
        "n3 is not responding. No response within 1 s. If another member fails, writes will stop."
        " Start or restart it. If its machine is permanently lost, run"
        " `kvorumctl member replace n3`."
    )
    assert (finding.severity, finding.member, finding.column) == (pb.WARNING, "n3", "state")


def test_unresponsive_learner_does_not_affect_quorum() -> None:
    members = (N1, N2, N3, make_unresponsive_report("n4", learner=True))
    [finding] = get_findings("silent", *members)
    assert format_finding(finding) == (
        "n4 is not responding. Connection refused. Start it in the same way as before."
    )
    assert not get_findings("even", *members)


def test_missing_leader_is_reported() -> None:
    leaderless = [
        make_report(n, leader=0, state=pb.MemberReport.CANDIDATE) for n in ("n1", "n2", "n3")
    ]
    [finding] = get_findings("no-leader", *leaderless)
    assert format_finding(finding).startswith(
        "The cluster has no leader. Three members are responding."
    )


def test_even_number_of_voters_is_reported() -> None:
    [two] = get_findings("even", N1, N2)
    assert format_finding(two) == (
        "The cluster has two voting members. It survives no failures. With three, it would survive"
        " one. Add one with `kvorumctl member add NAME --learner --peer-urls URL`."
    )
    assert two.severity == pb.WARNING
    [four] = get_findings("even", N1, N2, N3, make_report("n4"))
    assert format_finding(four) == (
        "The cluster has four voting members. It survives one failure. With five, it would survive"
        " two. Add one with `kvorumctl member add NAME --learner --peer-urls URL`."
    )
    assert four.severity == pb.LATER


def test_unpromoted_learner_is_reported() -> None:
    new = make_report("n4", learner=True, started=NOW_MS - 60_000)
    assert not get_findings("learner", N1, N2, N3, new)
    old = make_report("n4", learner=True)
    [finding] = get_findings("learner", N1, N2, N3, old)
    assert finding.command == "kvorumctl member promote 4"
    lagging = make_report("n4", learner=True, behind=50_000)
    assert not get_findings("learner", N1, N2, N3, lagging)


# --- outliers -----------------------------------------------------------------------------------


def test_single_slow_disk_is_reported() -> None:
    history = [0.005] * 38 + [0.3] * 22
    slow = make_report("n2", sync_p50=0.29, sync_p99=0.331, sync_history=history)
    [finding] = get_findings("slow-disk", N1, slow, N3)
    assert format_finding(finding) == (
        "n2's disk is slow. Log sync p99 is 331 ms, compared to 5 ms on n1 and n3."
    )
    assert (finding.severity, finding.column) == (pb.FAILING, "sync_p99")
    assert finding.command == "kvorumctl member replace n2"
    assert finding.since == NOW_MS - 21 * 60_000


def test_disk_that_corrupts_data_is_reported() -> None:
    [finding] = get_findings("damaged-disk", N1, make_report("n2", repaired=3), N3)
    assert format_finding(finding) == (
        "n2's disk damages data. 3 records were repaired with the other members' copies."
    )
    assert finding.command == "kvorumctl member replace n2"


def test_slow_disks_on_all_members_are_one_finding() -> None:
    [finding] = get_findings(
        "slow-disk", *(make_report(n, sync_p99=0.2) for n in ("n1", "n2", "n3"))
    )
    assert format_finding(finding) == (
        "All disks are slow. Log sync p99 is 200 ms; less than 20 ms is normal."
    )
    assert not finding.command
    assert finding.members == ["n1", "n2", "n3"]
    # This is only a warning: the median sync time is still low, so most writes are unaffected.
    assert finding.severity == pb.WARNING


def test_slow_disk_of_only_member_is_reported() -> None:
    [finding] = get_findings("slow-disk", make_report("n1", sync_p99=0.2))
    assert format_finding(finding) == (
        "n1's disk is slow. Log sync p99 is 200 ms; less than 20 ms is normal."
    )


def test_slightly_slower_disk_is_not_reported() -> None:
    assert not get_findings(
        "slow-disk", make_report("n1", sync_p99=0.09), make_report("n2", sync_p99=0.11)
    )


def test_lagging_member_is_reported() -> None:
    [finding] = get_findings("behind", N1, make_report("n2", behind=3900), N3)
    assert finding.fault == "n2 is 3,900 log entries behind."
    assert not get_findings("behind", N1, make_report("n2", behind=900), N3)
    # At 30,000 writes per second, 1,500 entries are only 50 ms of lag.
    assert not get_findings(
        "behind", make_report("n1", calls=30_000.0), make_report("n2", behind=1500), N3
    )


def test_wrong_clock_is_reported_even_on_queried_member() -> None:
    [ahead] = get_findings("clock", N1, make_report("n2", clock_offset=90.0), N3)
    assert format_finding(ahead) == (
        "n2's clock is wrong. It is 90 s ahead of the other members' clocks."
    )
    queried = make_report("n1", clock_offset=0.0)
    others = [make_report(name, clock_offset=5.0) for name in ("n2", "n3")]
    [behind] = get_findings("clock", queried, *others)
    assert format_finding(behind) == (
        "n1's clock is wrong. It is 5 s behind the other members' clocks."
    )
    assert (behind.command, behind.on) == ("timedatectl set-ntp true", "n1")


def test_different_release_is_reported() -> None:
    [finding] = get_findings("version", N1, N2, make_report("n3", release="kvorum 0.9.1"))
    assert format_finding(finding) == (
        "n3 runs a different release. It runs kvorum 0.9.1, but n1 and n2 run kvorum 0.9.2."
    )
    [etcd_finding] = get_findings(
        "version", N1, N2, make_report("n3", release="etcd", version="3.5.21")
    )
    assert "It runs etcd 3.5.21" in etcd_finding.figures


def test_slow_requests_on_one_member_are_reported() -> None:
    fast = [make_report(name, call_p99=0.009) for name in ("n1", "n3")]
    [finding] = get_findings("slow-calls", *fast, make_report("n2", call_p99=1.9))
    assert format_finding(finding).startswith(
        "Requests to n2 are slow. Their p99 latency is 1.9 s, compared to 9 ms on n1 and n3."
    )
    assert "run `kvorumctl top`" in finding.figures


def test_disk_reads_replace_the_finding_about_slow_requests() -> None:
    cold = make_report("n2", disk_reads=2400.0, call_p99=1.9)
    [finding] = get_findings("disk-reads", N1, cold, N3)
    assert format_finding(finding) == (
        "n2 is slow because it reads its data from disk. It waits for 2,400 disk reads per second,"
        " and the p99 latency of its requests is 1.9 s. After a reboot, this stops once the data is"
        " cached again. If it continues, give n2 a faster disk, or more memory to cache its 5 GiB"
        " of data."
    )
    assert not get_findings("slow-calls", N1, cold, N3)


@pytest.mark.parametrize(
    ("report", "is_reported"),
    [
        pytest.param(make_report("n2", disk_reads=100.0, call_p99=0.05), True, id="at the limits"),
        pytest.param(make_report("n2", disk_reads=3.0, call_p99=1.9), False, id="warm"),
        pytest.param(make_report("n2", disk_reads=2400.0), False, id="no requests"),
        pytest.param(make_report("n2", disk_reads=2400.0, call_p99=0.01), False, id="fast disk"),
    ],
)
def test_disk_reads_are_only_reported_if_requests_are_slow(
    report: pb.MemberReport, is_reported: bool
) -> None:
    assert bool(get_findings("disk-reads", N1, report, N3)) == is_reported


def test_member_at_cpu_limit_is_reported() -> None:
    [finding] = get_findings("busy", N1, make_report("n2", cpu=0.99, calls=12_000.0), N3)
    assert format_finding(finding) == (
        "n2 is at its CPU limit. It is using 99% of one core to serve 12,000 requests per second."
    )


# --- space ---------------------------------------------------------------------------------------


def make_full_report(**fields: int) -> pb.MemberReport:
    return make_report("n1", alarms=["NOSPACE"], **({"db_size": 8 * GIB} | fields))


def test_full_database_finding_suggests_next_step() -> None:
    with_retentions = pb.SpaceResponse(
        retentions=[
            pb.Retention(seconds=3600, revision=60, freed=3 * GIB),
            pb.Retention(seconds=86400, revision=50, freed=2 * GIB),
        ]
    )
    steps = [
        (make_full_report(db_size_in_use=8 * GIB), None, "kvorumctl compaction 77 --physical"),
        (
            make_full_report(db_size_in_use=8 * GIB),
            with_retentions,
            "kvorumctl compaction 50 --physical",
        ),
        (make_full_report(db_size_in_use=2 * GIB), None, "kvorumctl defrag --cluster"),
        (make_full_report(db_size=2 * GIB, db_size_in_use=2 * GIB), None, "kvorumctl alarm disarm"),
    ]
    for report, space, command in steps:
        [finding] = get_findings("full", report, N2, N3, space=space)
        assert finding.severity == pb.FAILING
        assert finding.command == command
        assert finding.fault.startswith("Writes are refused")


@pytest.mark.parametrize(("used", "severity"), [(6.7, pb.WARNING), (7.8, pb.FAILING)])
def test_nearly_full_database_is_reported(used: float, severity: int) -> None:
    size = round(used * GIB)
    [finding] = get_findings(
        "nearly-full", make_report("n1", db_size=size, db_size_in_use=size), N2, N3
    )
    assert finding.severity == severity
    assert finding.fault == "The database is nearly full."


def test_growth_finding_has_forecast_and_growing_prefix() -> None:
    growing_prefix = pb.PrefixSize(prefix=b"/app/sessions/", growth=39 << 20)
    space = pb.SpaceResponse(full_in=41 * 86400.0, growth=78 << 20, prefixes=[growing_prefix])
    [later] = get_findings("growing", space=space)
    assert format_finding(later) == (
        "The database is filling up. It grows by 78 MiB per day, half of it under /app/sessions/."
    )
    assert later.since == NOW_MS + 41 * DAY_MS
    space.full_in = 3 * 86400.0
    assert not get_findings("growing", space=space)
    [soon] = get_findings("nearly-full", space=space)
    assert soon.severity == pb.WARNING
    assert normalize_spaces(soon.fault) == "The database will be full in 3 days."


def test_full_log_disk_is_reported_with_its_own_directory() -> None:
    report = make_report("n1", wal_dir="/log", wal_disk_free=GIB // 4, wal_disk_size=GIB)
    assert not get_findings("low-disk", report, N2, N3)
    report.wal_disk_free = GIB // 100
    [finding] = get_findings("low-disk", report, N2, N3)
    assert finding.fault == "n1's log disk is nearly full."
    assert " /log)" in finding.command


def test_low_disk_space_is_reported() -> None:
    [finding] = get_findings("low-disk", make_report("n1", disk_free=12 * GIB), N2, N3)
    assert format_finding(finding) == (
        "n1's disk is nearly full. 12 GiB of 500 GiB is free. If the disk fills up, the member"
        " stops. Delete other files on it, or enlarge it."
    )
    [urgent] = get_findings("low-disk", make_report("n1", disk_free=GIB // 2), N2, N3)
    assert urgent.severity == pb.FAILING
    # On a large disk, less than 10% is still plenty of free space.
    assert not get_findings(
        "low-disk", make_report("n1", disk_free=400 * GIB, disk_size=5000 * GIB)
    )


def test_corrupt_alarm_suggests_replacing_member() -> None:
    [finding] = get_findings("corrupt", N1, make_report("n2", alarms=["CORRUPT"]), N3)
    assert finding.severity == pb.FAILING
    assert finding.command == "kvorumctl member replace n2"


# --- certificates --------------------------------------------------------------------------------


def make_report_with_certificates(name: str, days: float) -> pb.MemberReport:
    expires_at = NOW_MS + round(days * DAY_MS)
    uses = ("server", "peer")
    certs = [pb.Certificate(use=use, file="/n.pem", name=name, ends=expires_at) for use in uses]
    ca_cert = pb.Certificate(use="peer CA", file="/ca.pem", ends=NOW_MS + 900 * DAY_MS)
    return make_report(name, certificates=[*certs, ca_cert])


@pytest.mark.parametrize("is_reduced", [False, True])
def test_quota_that_the_index_reduces_needs_a_larger_disk(is_reduced: bool) -> None:
    full = make_report("n1", quota=GIB, db_size=GIB, disk_free=9 * GIB, quota_reduced=is_reduced)
    members = (full, make_report("n2", quota=2 * GIB, db_size=GIB, disk_free=9 * GIB))
    command, advice = suggest_larger_quota(make_cluster_state(*members))
    assert ("enlarge n1's disk" in advice, not command) == (is_reduced, is_reduced)
    assert bool(get_findings("quotas", *members)) != is_reduced


def test_expiring_certificate_is_reported() -> None:
    members = [
        make_report_with_certificates("n1", 212),
        make_report_with_certificates("n2", 212),
        make_report_with_certificates("n3", 12),
    ]
    [finding] = get_findings("certificate", *members)
    assert format_finding(finding) == (
        "A certificate on n3 expires in 12 days. It is the server and peer certificate: /n.pem."
        " Replace the file. No restart is needed."
    )
    [expired] = get_findings("certificate", make_report_with_certificates("n1", -1))
    assert (expired.severity, expired.fault) == (pb.FAILING, "A certificate on n1 has expired.")


def test_next_certificate_expiry_is_listed_as_upcoming() -> None:
    members = [
        make_report_with_certificates("n1", 212),
        make_report_with_certificates("n2", 212),
        make_report_with_certificates("n3", 64),
    ]
    assert not get_findings("certificate", *members)
    [later] = get_findings("certificate-later", *members)
    assert later.since == NOW_MS + 64 * DAY_MS
    assert later.figures.startswith("Replace the file")
    members[2].certificates[0].renews = True
    assert get_findings("certificate-later", *members)[0].figures.startswith(
        "The member will renew it"
    )
    assert "will expire" in "".join(format_diagnosis(diagnose_members(*members)))
    assert "will expire" not in "".join(
        format_diagnosis(diagnose_members(*members[1:], make_unresponsive_report("n1")))
    )


# --- senders -------------------------------------------------------------------------------------


def make_traffic(calls: float, size: float = 62e6, method: str = "Range") -> pb.TrafficResponse:
    app = pb.Load(
        user="app", address="10.0.3.7", prefix=b"/app/", calls=calls, bytes=size, method=method
    )
    return pb.TrafficResponse(senders=[app], all=pb.Load(calls=calls + 300, bytes=size + 6e6))


def test_flooding_user_is_reported() -> None:
    [finding] = get_findings("flood", traffic=make_traffic(1900), baseline_traffic=make_traffic(44))
    assert format_finding(finding) == (
        "User app is flooding the cluster. 10.0.3.7 sends 1,900 requests/s under /app/ (62 MB/s,"
        " 91% of traffic). Consider a watch."
    )
    assert (finding.user, finding.link) == ("app", "#/traffic?user=app")


def test_usual_or_light_traffic_is_not_flood() -> None:
    assert not get_findings(
        "flood", traffic=make_traffic(1900), baseline_traffic=make_traffic(1800)
    )
    assert not get_findings(
        "flood", traffic=make_traffic(40, 1e5), baseline_traffic=make_traffic(1, 1e3)
    )


def test_polling_large_values_at_low_rate_is_flood() -> None:
    quiet = make_traffic(1, 1e3)
    assert get_findings("flood", traffic=make_traffic(8, 8e6), baseline_traffic=quiet)
    assert not get_findings(
        "flood", traffic=make_traffic(8, 8e6), baseline_traffic=make_traffic(7, 7e6)
    )
    assert not get_findings("flood", traffic=make_traffic(0.2, 8e6), baseline_traffic=quiet)


@pytest.mark.parametrize(("calls", "is_flood"), [(0.1, False), (1, True)])
def test_snapshots_are_flood_only_in_a_loop(calls: float, is_flood: bool) -> None:
    traffic = make_traffic(calls + 10, 80e6)  # the same machine also sends small requests
    traffic.methods.add(method="Snapshot", calls=calls)
    traffic.senders[0].method = "Snapshot"
    findings = get_findings("flood", traffic=traffic, baseline_traffic=make_traffic(1, 1e3))
    assert bool(findings) == is_flood


def test_usual_traffic_is_flood_if_member_is_overloaded() -> None:
    members = (N1, make_report("n2", cpu=1.0), N3)
    assert get_findings(
        "flood", *members, traffic=make_traffic(1900), baseline_traffic=make_traffic(1800)
    )


def test_late_or_corrupt_backups_are_reported() -> None:
    def make_backup_report(**fields: Any) -> pb.MemberReport:
        return make_report("n1", backup=pb.BackupReport(member=1, taking=True, **fields))

    assert not get_findings("backup-late", make_backup_report(newest=NOW_MS - 9000))
    [late] = get_findings(
        "backup-late",
        make_backup_report(newest=NOW_MS - 720_000, errors=["upload: s3://b is down"]),
    )
    assert format_finding(late) == "Backups are 12 min behind. Upload: s3://b is down."
    assert late.severity == pb.WARNING
    [never] = get_findings("backup-late", make_backup_report())
    assert (format_finding(never), never.severity) == (
        "There are no backups. No member has reported an error.",
        pb.FAILING,
    )
    # A member that has just started does not know yet whether there are backups.
    assert not get_findings(
        "backup-late", make_report("n1", backup=pb.BackupReport(), started=NOW_MS - 9000)
    )
    [bad] = get_findings(
        "backup-bad", make_backup_report(newest=NOW_MS, damage="x is damaged: it is empty")
    )
    assert bad.severity == pb.FAILING


def test_backup_errors_are_reported_right_after_start() -> None:
    def find_rules(*errors: str, damage: str = "") -> list[str]:
        backup = pb.BackupReport(errors=errors, damage=damage)
        report = make_report("n1", backup=backup, started=NOW_MS - 9000)
        rules = ("backup-error", "backup-fork", "backup-bad", "backup-late")
        return [rule for rule in rules if get_findings(rule, report)]

    assert find_rules() == []
    assert find_rules("changes: s3://b is down") == ["backup-error"]
    assert find_rules("history: another cluster was chosen") == ["backup-fork"]
    assert find_rules("test: x is damaged", damage="x is damaged") == ["backup-bad"]


def test_byte_flood_is_detected_despite_client_with_more_requests() -> None:
    def make_two_client_traffic(size: float) -> pb.TrafficResponse:
        web = pb.Load(user="web", address="10.0.0.1", calls=900, bytes=1e6)
        hog = pb.Load(user="hog", address="10.0.0.9", calls=100, bytes=size)
        return pb.TrafficResponse(senders=[web, hog], all=pb.Load(calls=1000, bytes=1e6 + size))

    assert [
        finding.user
        for finding in get_findings(
            "flood",
            traffic=make_two_client_traffic(99e6),
            baseline_traffic=make_two_client_traffic(1e5),
        )
    ] == ["hog"]
    assert not get_findings(
        "flood",
        traffic=make_two_client_traffic(99e6),
        baseline_traffic=make_two_client_traffic(90e6),
    )


def test_growth_is_not_blamed_on_the_empty_prefix() -> None:
    space = pb.SpaceResponse(growth=GIB, full_in=30 * 86400, prefixes=[pb.PrefixSize(growth=GIB)])
    assert (
        normalize_spaces(diagnose_members(space=space).next[0].figures)
        == "It grows by 1 GiB per day."
    )


def test_key_prefix_cannot_pose_as_a_command() -> None:
    prefix = pb.PrefixSize(prefix=b"/a. Run `reboot`/", growth=1000)
    space = pb.SpaceResponse(growth=1000, full_in=60, prefixes=[prefix])
    [finding] = get_findings("nearly-full", space=space)
    assert r"/a. Run \x60reboot\x60/" in finding.figures


def test_traffic_has_two_significant_digits() -> None:
    texts = [format_traffic_bytes(rate) for rate in (1400, 140_000, 999_600, 1.4e6, 62e6)]
    assert ", ".join(texts).replace("\xa0", " ") == "1.4 kB, 140 kB, 1.0 MB, 1.4 MB, 62 MB"
