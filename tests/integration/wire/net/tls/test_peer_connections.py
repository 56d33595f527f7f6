"""Tests for TLS between members, including clusters with a real etcd member."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from pathlib import Path
from types import MappingProxyType

import pytest

import kvorum._member.api.tls
from harness.async_runner import poll_until
from harness.certificates import CertificateAuthority, replace_cert_files, write_atomically
from harness.embedded_cluster import Cluster
from harness.embedded_member import MemberClient, async_test
from harness.etcdctl_cluster_runner import ClusterEtcdctlRunner
from harness.etcdctl_runner import ctl_command
from harness.member_process import MemberFactory, MemberProcess
from harness.process_cluster import assert_same_state
from harness.server_binaries import EtcdBinaries


class PeerTlsCluster(ClusterEtcdctlRunner):
    """A cluster that uses TLS between its members.

    `peer_flags` are passed to all members. `flags_by_member` holds extra flags for individual
    members.
    """

    peer_flags: tuple[str, ...] = ()
    flags_by_member: Mapping[str, tuple[str, ...]] = MappingProxyType({})

    def create_member(self, name: str, binary: Path | None = None) -> MemberProcess:
        member = super().create_member(name, binary)
        member.peer_scheme = "https"
        member.flags += [*self.peer_flags, *self.flags_by_member.get(name, ())]
        return member


@pytest.mark.parametrize("cert_source", ["provided", "auto"])
def test_mixed_cluster_replicates_over_tls(
    members: MemberFactory, etcd35: EtcdBinaries, kvorum: Path, tmp_path: Path, cert_source: str
) -> None:
    """Writes must reach all members, whether Kvorum or etcd is the leader.

    One case uses mutual TLS with certificates that the test provides. The other uses the
    self-signed certificates that ``--peer-auto-tls`` generates.
    """
    cluster = PeerTlsCluster(members, kvorum, etcd35.etcdctl, tmp_path)
    if cert_source == "auto":
        cluster.peer_flags = ("--peer-auto-tls",)
    else:
        ca = CertificateAuthority(tmp_path / "tls")
        cert, key, _ = ca.issue("member")
        cluster.peer_flags = (
            f"--peer-cert-file={cert}",
            f"--peer-key-file={key}",
            f"--peer-trusted-ca-file={ca.ca_file}",
            "--peer-client-cert-auth",
            "--peer-cert-allowed-cn=member",
        )
    cluster.start("abc", b=etcd35.etcd)
    for leader in "ab":
        cluster.make_leader(leader)
        for name in "abc":
            assert (
                cluster.run_with_retry(ctl_command(f"@{name}", "put", f"{leader}{name}", "1")).code
                == 0
            )
        assert_same_state(cluster.members.values())
    for name in "abc":
        # A member may abandon a connection attempt, such as after a timeout, which says nothing
        # about the certificates. The other side sees EOF, or a reset if its reply was not read.
        for line in cluster.members[name].log_text().splitlines():
            if "rejected connection" in line:
                assert '"error":"EOF"' in line or "reset by peer" in line


@pytest.mark.etcd
@pytest.mark.parametrize("binary_fixture", ["kvorum", "etcd37_binary"])
def test_member_serves_even_if_peers_reject_its_client_certificate(
    members: MemberFactory, tmp_path: Path, binary_fixture: str, request: pytest.FixtureRequest
) -> None:
    """The member cannot connect to its peers, but they can still connect to it. It sends its
    messages over those incoming connections."""
    ca, untrusted_ca = (
        CertificateAuthority(tmp_path / "tls"),
        CertificateAuthority(tmp_path / "others", "stranger"),
    )
    pair, untrusted = ca.issue("member"), untrusted_ca.issue("refused")
    cluster = PeerTlsCluster(
        members,
        request.getfixturevalue(binary_fixture),
        request.getfixturevalue("etcd35").etcdctl,
        tmp_path,
    )
    cluster.peer_flags = (
        f"--peer-cert-file={pair.cert}",
        f"--peer-key-file={pair.key}",
        f"--peer-trusted-ca-file={ca.ca_file}",
        "--peer-client-cert-auth",
    )
    cluster.flags_by_member = {
        "c": (
            f"--peer-client-cert-file={untrusted.cert}",
            f"--peer-client-key-file={untrusted.key}",
        )
    }
    cluster.start("abc")


def get_ssl_contexts(cluster: Cluster) -> list[object]:
    """Return the SSL contexts that the members currently use."""
    ssl_contexts = []
    for member in cluster.members:
        assert member._tls is not None
        ssl_contexts += [credentials.context for credentials in member._tls._credentials]
    return ssl_contexts


async def wait_for_certificate_reload(cluster: Cluster, before: list[object]) -> None:
    await poll_until(lambda: not set(map(id, before)) & set(map(id, get_ssl_contexts(cluster))))


@pytest.mark.slow
@async_test
async def test_peer_certificates_are_replaced_under_load(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Trust a new CA, replace the certificate, then remove the old CA.

    Every write must succeed, and a restarted member must be able to rejoin.
    """
    monkeypatch.setattr(kvorum._member.api.tls, "RELOAD_POLL_SECONDS", 0.02)
    old_ca, new_ca = CertificateAuthority(tmp_path), CertificateAuthority(tmp_path, "new")
    pair = old_ca.issue("member")
    url = "https://127.0.0.1:0"
    cluster = Cluster(
        3,
        heartbeat_interval=20,
        election_timeout=200,
        unsafe_no_fsync=True,
        listen_peer_urls=url,
        initial_advertise_peer_urls=url,
        peer_cert_file=pair.cert,
        peer_key_file=pair.key,
        peer_trusted_ca_file=old_ca.ca_file,
        peer_client_cert_auth=True,
    )
    done = asyncio.Event()
    written = 0

    async def generate_load(client: MemberClient) -> None:
        nonlocal written
        while not done.is_set():
            await client.put(b"k")
            written += 1
        await client.close()

    async with cluster, asyncio.TaskGroup() as writers:
        for member in cluster.members[:2]:
            writers.create_task(generate_load(MemberClient(member.config)))
        new_pair = new_ca.issue("member", file="later")
        for change in (
            lambda: write_atomically(old_ca.ca_file, old_ca.pem + new_ca.pem),
            lambda: replace_cert_files(pair, new_pair),
            lambda: write_atomically(old_ca.ca_file, new_ca.pem),
        ):
            before = get_ssl_contexts(cluster)
            change()
            await wait_for_certificate_reload(cluster, before)
        last = cluster.members[2]
        await last.stop()
        await last.start()
        new_client = MemberClient(last.config)
        assert await new_client.put(b"k") > 1
        await new_client.close()
        written_before = written
        await poll_until(lambda: written >= written_before + 100)
        done.set()
