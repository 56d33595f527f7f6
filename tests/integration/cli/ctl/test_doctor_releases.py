"""``doctor`` shows each member's release, and ``--release`` verifies an upgrade."""

from __future__ import annotations

from pathlib import Path

import pytest

from kvorum import embed
from kvorum._cli.ctl.doctor.command import (
    EXIT_FAILING,
    EXIT_HEALTHY,
    EXIT_WARNING,
    compute_exit_code,
    format_diagnosis,
)
from kvorum._cli.ctl.doctor.releases import check_expected_release, check_own_release
from kvorum._cli.ctl.doctor.skipped_checks import ALL_SIDECARS_LATE
from kvorum._operations.sidecar.insight.rules.report_sanitizer import sanitize_member_report
from kvorum._wire.pb import insightpb as pb
from kvorum.version import VERSION
from tests.integration.cli.ctl.etcdctl_comparison import run_kvorumctl
from tests.integration.operations.sidecar.insight.cluster_state_builders import (
    diagnose_members,
    format_finding,
    make_report,
    make_unresponsive_report,
)

OLD, NEW = "kvorum 0.9.1", f"kvorum {VERSION}"


def diagnose_releases(*releases: str) -> pb.DiagnoseResponse:
    reports = [
        make_report(f"n{number}", release=release) for number, release in enumerate(releases, 1)
    ]
    return diagnose_members(*reports)


def test_each_member_is_listed_with_its_release() -> None:
    diagnosis = diagnose_releases(NEW, OLD, NEW, "etcd", "")
    releases = f"{NEW} on n1 and n3; {OLD} on n2; etcd 3.7.1 on n4; unknown on n5"
    assert f"note     Release: {releases}" in format_diagnosis(diagnosis)
    assert compute_exit_code(diagnosis) == EXIT_WARNING


def test_etcd_differs_from_kvorum_of_unknown_release() -> None:
    [finding] = diagnose_releases("etcd", "etcd", "").findings
    assert format_finding(finding) == (
        "n3 runs a different release. It runs kvorum, but n1 and n2 run etcd 3.7.1."
    )


@pytest.mark.parametrize(
    ("releases", "code"),
    [
        ((NEW, NEW, NEW), EXIT_HEALTHY),
        ((NEW, NEW, OLD), EXIT_FAILING),
        ((OLD, OLD, OLD), EXIT_FAILING),
        ((NEW, NEW, "etcd"), EXIT_FAILING),
        ((NEW, NEW, ""), EXIT_FAILING),
    ],
)
def test_upgrade_is_verified_only_if_all_members_report_the_release(
    releases: tuple[str, ...], code: int
) -> None:
    diagnosis = diagnose_releases(*releases)
    check_expected_release(diagnosis, VERSION)
    assert compute_exit_code(diagnosis) == code


def test_member_that_is_down_fails_the_verification() -> None:
    running = (make_report(name, release=NEW) for name in ("n1", "n2"))
    diagnosis = diagnose_members(*running, make_unresponsive_report("n3", release=NEW))
    check_expected_release(diagnosis, VERSION)
    assert "The release is unknown on n3." in format_finding(diagnosis.findings[0])
    assert compute_exit_code(diagnosis) == EXIT_FAILING


@pytest.mark.parametrize(("release", "rules"), [(OLD, ["own-release"]), (NEW, []), ("", [])])
def test_own_release_is_noted_if_no_member_runs_it(release: str, rules: list[str]) -> None:
    diagnosis = diagnose_releases(release)
    check_own_release(diagnosis)
    assert [finding.rule for finding in diagnosis.findings] == rules
    assert compute_exit_code(diagnosis) == EXIT_HEALTHY


def test_release_cannot_contain_a_command() -> None:
    assert sanitize_member_report(make_report("n1", release="run `this`")).release == ""


@pytest.mark.realtime
def test_release_of_embedded_member_is_verified(tmp_path: Path) -> None:
    env = {"KVORUM_DIR": str(tmp_path / "data")}
    with embed.local(tmp_path / "data"):
        right = run_kvorumctl(["doctor", "--release", f"v{VERSION}"], b"", env)
        wrong = run_kvorumctl(["doctor", "--release", "0.9.1"], b"", env)
    assert f"note     Release: {NEW} on " in right.out.decode()
    # A slow disk may cause a warning, or even another failure.
    assert b"Not every member reports" not in right.out
    assert b"FAILING  Not every member reports the release 0.9.1." in wrong.out
    assert wrong.code == EXIT_FAILING


@pytest.mark.realtime
@pytest.mark.parametrize("text", ["", "1.0.0-rc2", "0b365621", "latest"])
def test_release_must_be_a_version(text: str) -> None:
    result = run_kvorumctl(["doctor", "--endpoints=127.0.0.1:1", "--release", text], b"", {})
    assert result.code == 128
    assert "--release needs a version" in result.error


def test_advice_to_wait_longer_keeps_the_verification() -> None:
    diagnosis = diagnose_releases("")
    diagnosis.findings.append(ALL_SIDECARS_LATE)
    check_expected_release(diagnosis, VERSION)
    assert diagnosis.findings[-1].command.endswith(f"=30s --release {VERSION}")
