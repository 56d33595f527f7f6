"""When certificates expire."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final, NamedTuple

from kvorum._operations.sidecar.insight.rules.cluster_state import ClusterState
from kvorum._operations.sidecar.insight.rules.formatting import format_age, join_names
from kvorum._wire.pb import insightpb as pb

EXPIRY_WARNING_SECONDS: Final = 30 * 86400
"""Seconds before a certificate expires at which to warn. Issuing a new one can take a while."""
NEVER_MS: Final = 253_402_300_799_000
"""The end of the year 9999, which means that a certificate does not expire (RFC 5280, 4.1.2.5)."""


class CertificateExpiry(NamedTuple):
    """The certificate that expires first on a member, and all uses of its file. The file name is
    empty for users who may not see it."""

    expires_at: int
    member: str
    file: str
    uses: list[str]
    auto_renews: bool

    def get_remaining_seconds(self, now: int) -> float:
        """Return the seconds until it expires."""
        return (self.expires_at - now) / 1000


def list_certificate_expiries(cluster: ClusterState) -> list[CertificateExpiry]:
    """Return the next expiry of each member that has certificates, the earliest first."""
    expiries = []
    for member in cluster.responsive_members:
        if member.certificates:
            earliest = min(member.certificates, key=lambda cert: cert.ends)
            key = (earliest.file, earliest.ends)
            uses = [cert.use for cert in member.certificates if (cert.file, cert.ends) == key]
            expiries.append(
                CertificateExpiry(earliest.ends, member.name, earliest.file, uses, earliest.renews)
            )
    return sorted(expiries)


def check_certificates_expiring_soon(cluster: ClusterState) -> Iterator[pb.Finding]:
    """Report certificates that have expired, or will do so within `EXPIRY_WARNING_SECONDS`."""
    for expiry in list_certificate_expiries(cluster):
        remaining = expiry.get_remaining_seconds(cluster.now)
        if remaining >= EXPIRY_WARNING_SECONDS:
            continue
        name = f"A certificate on {expiry.member}"
        member = next(
            report for report in cluster.responsive_members if report.name == expiry.member
        )
        # A member that `kvorum up` has created renews its own certificate whenever it starts.
        is_own = not any(use.endswith("CA") for use in expiry.uses)
        step = "Replace the file. No restart is needed."
        if expiry.auto_renews or (is_own and member.has_tokens):
            step = "A restart renews it."
        yield pb.Finding(
            severity=pb.WARNING if remaining > 0 else pb.FAILING,
            fault=f"{name} expires in {format_age(remaining)}."
            if remaining > 0
            else f"{name} has expired.",
            figures=f"It is the {join_names(expiry.uses)} certificate"
            f"{f': {expiry.file}' if expiry.file else ''}. {step}",
            link=f"#/members/{expiry.member}",
            member=expiry.member,
            column="certificates",
        )


def forecast_certificate_expiry(cluster: ClusterState) -> Iterator[pb.Finding]:
    """Report the certificate that expires next, if that is not soon."""
    for expiry in list_certificate_expiries(cluster)[:1]:
        is_later = expiry.get_remaining_seconds(cluster.now) >= EXPIRY_WARNING_SECONDS
        if is_later and expiry.expires_at < NEVER_MS:
            step = "Replace the file before then. No restart is needed."
            yield pb.Finding(
                severity=pb.LATER,
                fault=f"A certificate on {expiry.member} will expire.",
                figures="The member will renew it before then." if expiry.auto_renews else step,
                since=expiry.expires_at,
                link=f"#/members/{expiry.member}",
            )
