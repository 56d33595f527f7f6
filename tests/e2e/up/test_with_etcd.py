"""A cluster of ``kvorum up`` takes in a member of etcd, and that one lets others join."""

from __future__ import annotations

from pathlib import Path

from kvorum.commands.up.authority import Authority, issue
from kvorum.commands.up.home import read
from kvorum.commands.up.replacing import promote
from kvorum.commands.up.tokens import parse_token
from tests.harness.machines import Machines
from tests.harness.member import MemberFactory


def test_joining_by_a_member_of_etcd(
    machines: Machines, members: MemberFactory, new_etcd: Path, tmp_path: Path
) -> None:
    first = machines("n1")
    token = parse_token(first.up())
    authority = Authority(read(first.home.authority), read(first.home.authority_key))
    pair = tmp_path / "etcd.pem"
    pair.write_text(issue(authority, "etcd", ["127.0.0.1"]))
    etcd = members(new_etcd, name="e2")
    client_url, peer_url = (
        f"https://127.0.0.1:{port}" for port in (etcd.client_port, etcd.peer_port)
    )
    with first.client() as client:
        (own,) = client.cluster.members()
        added = client.cluster.add_member(peer_url, learner=True)
        etcd.flags = [
            f"--initial-cluster=n1={own.peer_urls[0]},e2={peer_url}",
            "--initial-cluster-state=existing",
            f"--listen-client-urls={client_url}",
            f"--advertise-client-urls={client_url}",
            f"--listen-peer-urls={peer_url}",
            f"--initial-advertise-peer-urls={peer_url}",
            *(f"--{side}{kind}-file={pair}" for side in ("", "peer-") for kind in ("cert", "key")),
            f"--peer-trusted-ca-file={first.home.authority}",
            "--peer-client-cert-auth",
        ]
        etcd.spawn()
        promote(client, added.id)
    third = machines("n3")
    third.up("--join", str(token._replace(address=etcd.endpoint)))
    assert third.ctl("put", "a", "b") == "OK\n"
    assert first.ctl("get", "a", "--print-value-only") == "b\n"
