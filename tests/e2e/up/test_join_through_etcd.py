"""Test that an etcd member can join a ``kvorum up`` cluster, and that other machines can then join
through that member."""

from __future__ import annotations

from pathlib import Path

from harness.member_process import MemberFactory
from harness.simulated_hosts import SimulatedHostFactory
from kvorum._common.private_files import read_text_or_empty
from kvorum._hosting.provisioning.ca import CertificateAuthority, issue_member_certificate
from kvorum._hosting.provisioning.join_token import parse_join_token
from kvorum._hosting.provisioning.member_replacement import promote_learner


def test_machine_joins_through_etcd_member(
    machines: SimulatedHostFactory, members: MemberFactory, etcd37_binary: Path, tmp_path: Path
) -> None:
    first = machines("n1")
    token = parse_join_token(first.up())
    ca = CertificateAuthority(
        read_text_or_empty(first.member_dir.ca_cert_file),
        read_text_or_empty(first.member_dir.ca_key_file),
    )
    pem_path = tmp_path / "etcd.pem"
    pem_path.write_text(issue_member_certificate(ca, "etcd", ["127.0.0.1"]))
    etcd = members(etcd37_binary, name="e2")
    client_url, peer_url = (
        f"https://127.0.0.1:{port}" for port in (etcd.client_port, etcd.peer_port)
    )
    with first.make_client() as client:
        (first_member,) = client.cluster.members()
        added = client.cluster.add_member(peer_url, learner=True)
        etcd.flags = [
            f"--initial-cluster=n1={first_member.peer_urls[0]},e2={peer_url}",
            "--initial-cluster-state=existing",
            f"--listen-client-urls={client_url}",
            f"--advertise-client-urls={client_url}",
            f"--listen-peer-urls={peer_url}",
            f"--initial-advertise-peer-urls={peer_url}",
            *(
                f"--{prefix}{kind}-file={pem_path}"
                for prefix in ("", "peer-")
                for kind in ("cert", "key")
            ),
            f"--peer-trusted-ca-file={first.member_dir.ca_cert_file}",
            "--peer-client-cert-auth",
        ]
        etcd.spawn()
        promote_learner(client, added.id)
    third = machines("n3")
    third.up("--join", str(token._replace(address=etcd.endpoint)))
    assert third.run_ctl("put", "a", "b") == "OK\n"
    assert first.run_ctl("get", "a", "--print-value-only") == "b\n"
