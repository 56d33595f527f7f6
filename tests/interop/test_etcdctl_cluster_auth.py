"""With auth enabled, etcdctl prints the same output for a mixed cluster as for an etcd cluster."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

import pytest

from harness.auth_comparison import SERVER_FLAGS, make_client_cert_auth_flags
from harness.certificates import CertificateAuthority
from harness.etcdctl_cluster_runner import ClusterEtcdctlComparator, ClusterEtcdctlRunner
from harness.etcdctl_runner import EtcdctlCommand, ctl_command
from harness.member_process import MemberFactory, MemberProcess
from harness.server_binaries import EtcdBinaries
from tests.interop.etcdctl_scenarios import AUTH


class CertAuthCluster(ClusterEtcdctlRunner):
    """A cluster that also accepts TLS on its client ports, and identifies those clients by the
    common name in their certificates."""

    tls_flags: Sequence[str] = ()

    def create_member(self, name: str, binary: Path | None = None) -> MemberProcess:
        member = super().create_member(name, binary)
        member.flags += SERVER_FLAGS
        if self.tls_flags:
            urls = f"http://{member.endpoint},https://{member.endpoint}"
            member.flags += [f"--listen-client-urls={urls}", *self.tls_flags]
        return member


def build_cert_auth_commands(ca: CertificateAuthority) -> list[EtcdctlCommand]:
    """Return commands for users who authenticate with client certificates."""

    def make_cert_flags(name: str) -> tuple[str, ...]:
        pair = ca.issue(name, file=name or "nameless")
        return f"--cacert={ca.ca_file}", f"--cert={pair.cert}", f"--key={pair.key}"

    root, ann, eve, nameless = map(make_cert_flags, ("root", "ann", "eve", ""))
    return [
        ctl_command(*root, "user", "add", "root", "--no-password"),
        ctl_command(*root, "user", "add", "ann", "--no-password"),
        ctl_command(*root, "user", "add", "bob:pw"),
        ctl_command(*root, "role", "add", "reader"),
        ctl_command(*root, "role", "grant-permission", "reader", "read", "open/", "--prefix"),
        ctl_command(*root, "user", "grant-role", "root", "root"),
        ctl_command(*root, "user", "grant-role", "ann", "reader"),
        ctl_command(*root, "auth", "enable"),
        ctl_command(*root, "put", "open/x", "1"),
        ctl_command(*root, "put", "closed", "1"),
        ctl_command(*ann, "get", "open/x"),
        ctl_command(*ann, "get", "open/", "--prefix"),
        ctl_command(*ann, "get", "open/", "--from-key"),
        ctl_command(*ann, "get", "closed"),
        ctl_command(*ann, "put", "open/x", "2"),
        ctl_command(*ann, "txn", "--interactive=false", stdin="\n\nget open/x\n\nget closed\n\n"),
        ctl_command(*ann, "watch", "closed"),
        ctl_command(*ann, "user", "get", "ann"),
        ctl_command(*ann, "user", "get", "root"),
        ctl_command(*ann, "role", "list"),
        ctl_command(*ann, "lease", "list"),
        ctl_command(*ann, "compact", "2"),
        ctl_command(*ann, "--user=bob:pw", "get", "open/x"),  # a token overrides the certificate
        ctl_command(*eve, "get", "open/x"),
        ctl_command(*eve, "user", "list"),
        ctl_command(*nameless, "get", "open/x"),
        ctl_command("get", "open/x"),
        ctl_command(*root, "user", "revoke-role", "ann", "reader"),
        ctl_command(*ann, "get", "open/x"),
        ctl_command(*root, "auth", "disable"),
        ctl_command(*nameless, "get", "open/x"),
    ]


@pytest.mark.parametrize("auth_method", ["password", "certificate"])
def test_etcdctl_auth_output_matches_etcd(
    members: MemberFactory,
    etcd35: EtcdBinaries,
    etcd37_binary: Path,
    kvorum: Path,
    tmp_path: Path,
    auth_method: str,
) -> None:
    """The commands are sent to the members in round-robin order."""
    ca = CertificateAuthority(tmp_path / "tls")
    flags = make_client_cert_auth_flags(ca) if auth_method == "certificate" else []
    sides = []
    for name, binary in (("old", etcd37_binary), ("new", kvorum)):
        side = CertAuthCluster(members, binary, etcd35.etcdctl, tmp_path / name)
        side.tls_flags = flags
        side.start("abc", b=etcd37_binary)
        sides.append(side)
    pair = ClusterEtcdctlComparator(*sides)
    steps = AUTH if auth_method == "password" else build_cert_auth_commands(ca)
    for number, step in enumerate(steps):
        # On a busy machine, the default 5 s timeout could expire for only one of the clusters.
        options = "@" + "abc"[number % 3], "--command-timeout=60s", "--dial-timeout=60s"
        pair.compare_commands(replace(step, args=(*options, *step.args)))
