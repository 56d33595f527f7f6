"""Reports a secret that may be public. Only the instances know the secret, so this needs the
directory of one of them."""

from __future__ import annotations

from kvorum._common.private_files import read_text_or_empty
from kvorum._hosting.attachment.secret_text import EXACT_PREFIX
from kvorum._hosting.provisioning.member_dir import MemberDir
from kvorum._wire.pb import insightpb as pb


def add_secret_problem(diagnosis: pb.DiagnoseResponse, member_dir: MemberDir) -> None:
    if problem := read_text_or_empty(member_dir.secret_problem_file):
        diagnosis.findings.add(
            rule="public-secret",
            severity=pb.WARNING,
            fault="A secret that gives full access to the cluster may be public.",
            figures=f"On this instance, {problem}. Replace it with a random value. To change the"
            " cluster's secret, restart the instances one at a time after each of these steps: add"
            " the new one as a fallback; swap the two; drop the old one, once there is a backup"
            f" with the new key. Only if that secret is random already, put {EXACT_PREFIX} before"
            " it.",
        )
