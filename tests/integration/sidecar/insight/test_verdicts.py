"""The verdict on writes, and who is blamed, when members do not all reach each other."""

from __future__ import annotations

from typing import Any

from kvorum.commands.tools.ctl.consulting import Opinion, combined, may_follow
from kvorum.commands.tools.ctl.doctor import lines
from kvorum.common.pb import insightpb as pb
from kvorum.sidecar.insight.rules.scene import settled
from tests.integration.sidecar.insight.scenes import (
    DAY,
    GIB,
    found,
    knowing,
    look,
    member,
    plain,
    said,
    silent,
)

LATE = "no response within 1 s"
EARLY = "its certificate was rejected: certificate is not yet valid"


def good(number: int) -> pb.Link:
    return pb.Link(member=number, reached=True, connected=True, quiet=0.1, live=True)


def bad(number: int, error: str = LATE, **fields: Any) -> pb.Link:
    return pb.Link(member=number, url=f"http://10.0.0.{number}:2380", error=error, **fields)


def linked(name: str, *links: pb.Link, **fields: Any) -> pb.MemberReport:
    return member(name, links=links, **fields)


def lonely(name: str, *links: pb.Link, **fields: Any) -> pb.MemberReport:
    return linked(name, *links, leader=0, state=pb.MemberReport.CANDIDATE, **fields)


def verdict(response: pb.DiagnoseResponse) -> str:
    return plain(f"{response.facts[0].answer}: {response.facts[0].detail}")


def faults(response: pb.DiagnoseResponse) -> list[str]:
    return [plain(one.fault) for one in response.findings]


def test_followers_that_only_the_leader_hears_are_a_majority() -> None:
    heard = {"connected": True, "live": True}
    leader = linked("n1", bad(2, **heard), bad(3, **heard))
    response = look(*settled([leader, silent("n2", LATE), silent("n3", LATE)]))
    assert verdict(response).startswith("Writes work")
    assert {one.rule for one in response.findings} == {"link"}


def test_a_leader_that_waits_has_not_lost_its_majority() -> None:
    waiting = {"connected": True, "quiet": 1.5}
    leader = linked("n1", bad(2, **waiting), bad(3, **waiting))
    response = look(leader, silent("n2", LATE), silent("n3", LATE))
    assert verdict(response).startswith("Writes may be delayed")
    assert "force-new-cluster" not in str(response)


def test_a_member_that_is_cut_off_does_not_blame_the_majority() -> None:
    response = look(silent("n1", LATE), silent("n2", LATE), lonely("n3", bad(1), bad(2)))
    assert verdict(response).startswith("Cannot tell whether writes work")
    assert faults(response) == [
        "n3 cannot reach n1 and n2.",
        "Only if n1 and n2 are permanently lost, rebuild the cluster from n3.",
    ]


def test_the_cluster_is_rebuilt_from_the_most_recent_log() -> None:
    longer, later = lonely("n1", log_term=4, log_index=90), lonely("n2", log_term=5, log_index=80)
    _, rebuild = found("no-majority", longer, later, *(silent(f"n{n}") for n in (3, 4, 5)))
    assert said(rebuild).startswith(
        "Only if n3, n4 and n5 are permanently lost, rebuild the cluster from n2, which has the"
        " most recent log. First confirm that those machines are switched off"
    )
    assert not rebuild.command


def test_the_leader_of_an_earlier_term_proves_nothing() -> None:
    stale = linked("n1", good(2), good(3), term=4)
    later = linked("n2", bad(1), bad(3), term=5, leader=3)
    assert not verdict(look(stale, later, silent("n3", LATE))).startswith("Writes work")


def test_a_link_that_is_broken_one_way() -> None:
    one = linked("n1", bad(2, connected=True), good(3))
    reports = settled([one, silent("n2", LATE), linked("n3", good(1), good(2))])
    [finding] = look(*reports).findings
    assert said(finding) == (
        "n1 cannot connect to n2, although it is running. No response within 1 s. Connections from"
        " n1 to http://10.0.0.2:2380 must be allowed. Check the routes, and the incoming and"
        " outgoing firewall rules on both machines. This command lists the rules."
    )
    assert (finding.command, finding.on) == ("nft list ruleset || iptables-save", "n2")


def test_two_members_that_cannot_reach_each_other() -> None:
    one, two = linked("n1", bad(2), good(3)), lonely("n2", bad(1), good(3))
    response = look(one, two, linked("n3", good(1), good(2)))
    assert next(lines(response)) == "WARNING  Writes work: but not through n2"
    assert response.facts[pb.Fact.FAILURES].answer == "Cannot survive a failure"
    assert faults(response) == ["n1 and n2 cannot connect to each other."]


def test_it_takes_two_to_blame_a_member() -> None:
    one, gone = linked("n1", good(2), bad(3)), silent("n3", LATE)
    assert faults(look(one, linked("n2", good(1), bad(3)), gone)) == ["n3 is not responding."]
    mute = pb.MemberReport(id=2, name="n2", secondhand=True)
    assert faults(look(one, mute, gone)) == ["n3 is not responding to n1."]


def test_doctor_combines_both_sides_of_a_partition() -> None:
    most = look(linked("n1", good(2), bad(3)), linked("n2", good(1), bad(3)), silent("n3", LATE))
    alone = look(silent("n1", LATE), silent("n2", LATE), lonely("n3", bad(1), bad(2)))
    response = combined([Opinion("c", alone, 5.0), Opinion("a", most, 5.1)], {})
    assert verdict(response) == "Writes work: but not through n3"
    assert faults(response) == ["n3 is running, but is cut off from the other members."]


def test_a_certificate_from_the_future_points_to_a_clock() -> None:
    one, two = linked("n1", good(2), bad(3, EARLY)), linked("n2", good(1), bad(3, EARLY))
    [ahead] = found("not-yet-valid", one, two, silent("n3", EARLY))
    assert (ahead.fault, ahead.on) == ("n3's clock is probably wrong.", "n3")
    three = lonely("n3", bad(1, EARLY), bad(2, EARLY))
    [behind] = found("not-yet-valid", silent("n1", EARLY), silent("n2", EARLY), three)
    assert behind.on == "n3"


def test_alarms_count_whoever_they_belong_to() -> None:
    two, three = member("n2"), member("n3", applied=10, log_index=10)
    response = look(knowing("NOSPACE", 9), two, three)
    assert verdict(response) == "Writes are refused: a removed member has left a NOSPACE alarm"
    assert response.findings[0].command == "kvorumctl alarm disarm"
    # n3 has not applied its own alarm yet.
    assert verdict(look(*settled([knowing("CORRUPT", 3), two, three]))).startswith("Writes are ref")


def test_a_full_database_refuses_writes_before_the_alarm_is_raised() -> None:
    assert verdict(look(member("n1", db_size=8 * GIB))).endswith("refused: the database is full")


def test_a_disk_can_be_full_before_the_quota_is_reached() -> None:
    growth = pb.SpaceResponse(full_in=12 * DAY / 1000, growth=GIB / 4)
    tight = member("n2", disk_free=GIB // 8, disk_size=GIB)
    response = look(member("n1"), tight, member("n3"), space=growth)
    fact = response.facts[pb.Fact.SPACE]
    assert (plain(fact.answer), fact.severity) == ("Disk full in 12 h", pb.FAILING)
    assert faults(response) == ["The database will fill n2's disk in 12 h."]


def test_certificates_that_were_not_read_are_unknown() -> None:
    assert look(member("n1", certificates_unknown=True)).facts[-1].answer == "Certificates unknown"


def test_doctor_follows_only_urls_that_are_safe_and_mean_the_same_here() -> None:
    assert may_follow("https://10.0.0.2:2379", "https://10.0.0.1:2379")
    assert may_follow("https://10.0.0.2:2379", "http://10.0.0.1:2379")
    assert may_follow("http://localhost:22379", "http://127.0.0.1:2379")
    assert not may_follow("http://10.0.0.2:2379", "https://10.0.0.1:2379")
    assert not may_follow("http://localhost:2379", "http://10.0.0.1:2379")
    assert not may_follow("unix:///run/n2", "http://10.0.0.1:2379")


def test_a_member_that_rejects_all_certificates_has_the_wrong_clock() -> None:
    alert = "TLS failed: sslv3 alert bad certificate"
    first, rejecting = linked("n1", good(2), bad(3, alert)), silent("n3", alert)
    assert not found("not-yet-valid", first, linked("n2", good(1), good(3)), rejecting)
    [finding] = found("not-yet-valid", first, linked("n2", good(1), bad(3, alert)), rejecting)
    assert (finding.command, finding.on) == ("timedatectl set-ntp true", "n3")
    assert not found("silent", first, linked("n2", good(1), bad(3, alert)), rejecting)
    assert found("silent", first, linked("n2", good(1), good(3)), rejecting)


def test_a_machine_that_rejects_all_certificates_has_the_wrong_clock() -> None:
    [finding] = found("not-yet-valid", silent("n1", EARLY), silent("n2", EARLY))
    assert finding.fault == "This machine's clock is probably wrong."
