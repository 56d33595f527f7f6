"""Which command fits a member, given how it was set up and how it runs."""

from __future__ import annotations

from kvorum.common.pb import insightpb as pb


def remedy(silent: pb.MemberReport) -> str:
    """Return the command to run on the machine of a member that is not responding. It is harmless
    on other machines."""
    # Only a refused connection shows that the member is not running. Otherwise, check first.
    service = "etcd" if silent.release == "etcd" else "kvorum"
    return f"systemctl {'start' if 'refused' in silent.silence else 'status'} {service}"
