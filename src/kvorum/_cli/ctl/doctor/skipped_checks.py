"""What ``doctor`` says about members whose server responds, but whose sidecar does not."""

from __future__ import annotations

from typing import Final

from kvorum._operations.sidecar.insight.rules import commands
from kvorum._operations.sidecar.insight.rules.formatting import join_names
from kvorum._wire.pb import insightpb as pb

ALL_SIDECARS_LATE: Final = pb.Finding(
    rule="incomplete",
    severity=pb.WARNING,
    fault="Some checks were skipped, because no member's sidecar process responded in time.",
    figures="This does not affect clients. The machines may be very busy.",
    command=commands.PATIENT_DOCTOR,
)


def note_late_sidecars(diagnosis: pb.DiagnoseResponse) -> None:
    """Name the members that all others can reach, but that have not reported on themselves."""
    cut_off = {link.member for member in diagnosis.members for link in member.links if link.error}
    names = [
        member.name
        for member in diagnosis.members
        if member.secondhand and member.release != "etcd" and member.id not in cut_off
    ]
    if names:
        diagnosis.findings.add(
            rule="incomplete",
            severity=pb.NOTE,
            fault=f"Some checks were skipped on {join_names(names)}, where the sidecar process did"
            " not respond in time.",
            figures="This does not affect clients.",
        )
