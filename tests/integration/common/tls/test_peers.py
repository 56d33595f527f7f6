"""Members that speak with each other by TLS, one of them a real etcd."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from pathlib import Path
from types import MappingProxyType

import pytest

import kvorum.member.api.security
from kvorum import embed
from tests.harness.binaries import Binaries
from tests.harness.certificates import Authority, put, replace
from tests.harness.cluster import assert_same_state
from tests.harness.cluster_ctl import ClusterSide
from tests.harness.ctl import run
from tests.harness.embedded import Client, story
from tests.harness.loops import until
from tests.harness.member import Member, MemberFactory


class SecureSide(ClusterSide):
    """``peer_flags`` are given to all members, ``odd_flags`` to one."""

    peer_flags: tuple[str, ...] = ()
    odd_flags: Mapping[str, tuple[str, ...]] = MappingProxyType({})

    def plan(self, name: str, binary: Path | None = None) -> Member:
        member = super().plan(name, binary)
        member.peer_scheme = "https"
        member.flags += [*self.peer_flags, *self.odd_flags.get(name, ())]
        return member


@pytest.mark.parametrize("kind", ["given", "own"])
def test_a_cluster_of_both_kinds(
    members: MemberFactory, reference: Binaries, kvorum: Path, tmp_path: Path, kind: str
) -> None:
    """With certificates that are demanded on both sides, or those that members make themselves.
    Whoever leads, all get everything: etcd connects to ours, and ours to etcd."""
    side = SecureSide(members, kvorum, reference.etcdctl, tmp_path)
    if kind == "own":
        side.peer_flags = ("--peer-auto-tls",)
    else:
        authority = Authority(tmp_path / "tls")
        cert, key, _ = authority.issue("member")
        side.peer_flags = (
            f"--peer-cert-file={cert}",
            f"--peer-key-file={key}",
            f"--peer-trusted-ca-file={authority.ca}",
            "--peer-client-cert-auth",
            "--peer-cert-allowed-cn=member",
        )
    side.start("abc", b=reference.etcd)
    for leader in "ab":
        side.lead(leader)
        for name in "abc":
            assert side.settle(run(f"@{name}", "put", f"{leader}{name}", "1")).code == 0
        assert_same_state(side.members.values())
    for name in "abc":
        text = side.members[name].log_text()
        assert "rejected connection" not in text, text[-2000:]


@pytest.mark.etcd
@pytest.mark.parametrize("program", ["kvorum", "new_etcd"])
def test_a_member_whose_certificate_the_others_refuse_serves(
    members: MemberFactory, tmp_path: Path, program: str, request: pytest.FixtureRequest
) -> None:
    """They can dial it, and it speaks with them by the streams that they open."""
    authority, stranger = Authority(tmp_path / "tls"), Authority(tmp_path / "others", "stranger")
    pair, refused = authority.issue("member"), stranger.issue("refused")
    side = SecureSide(
        members,
        request.getfixturevalue(program),
        request.getfixturevalue("reference").etcdctl,
        tmp_path,
    )
    side.peer_flags = (
        f"--peer-cert-file={pair.cert}",
        f"--peer-key-file={pair.key}",
        f"--peer-trusted-ca-file={authority.ca}",
        "--peer-client-cert-auth",
    )
    side.odd_flags = {
        "c": (f"--peer-client-cert-file={refused.cert}", f"--peer-client-key-file={refused.key}")
    }
    side.start("abc")


def contexts(cluster: embed.Cluster) -> list[object]:
    """By what the members shake hands now."""
    found = []
    for member in cluster.members:
        assert member._security is not None
        found += [credentials.context for credentials in member._security._credentials]
    return found


async def taken_up(cluster: embed.Cluster, before: list[object]) -> None:
    await until(lambda: not set(map(id, before)) & set(map(id, contexts(cluster))))


@pytest.mark.slow
@story
async def test_members_take_other_certificates_up_under_load(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """First the authority, then the certificate, then the old authority goes: no write fails, and a
    member that begins again gets along with the others."""
    monkeypatch.setattr(kvorum.member.api.security, "LOOK_SECONDS", 0.02)
    old, new = Authority(tmp_path), Authority(tmp_path, "new")
    pair = old.issue("member")
    url = "https://127.0.0.1:0"
    cluster = embed.Cluster(
        3,
        heartbeat_interval=20,
        election_timeout=200,
        unsafe_no_fsync=True,
        listen_peer_urls=url,
        initial_advertise_peer_urls=url,
        peer_cert_file=pair.cert,
        peer_key_file=pair.key,
        peer_trusted_ca_file=old.ca,
        peer_client_cert_auth=True,
    )
    done = asyncio.Event()
    written = 0

    async def load(client: Client) -> None:
        nonlocal written
        while not done.is_set():
            await client.put(b"k")
            written += 1
        await client.close()

    async with cluster, asyncio.TaskGroup() as writers:
        for member in cluster.members[:2]:
            writers.create_task(load(Client(member.config)))
        later = new.issue("member", file="later")
        for change in (
            lambda: put(old.ca, old.pem + new.pem),
            lambda: replace(pair, later),
            lambda: put(old.ca, new.pem),
        ):
            before = contexts(cluster)
            change()
            await taken_up(cluster, before)
        last = cluster.members[2]
        await last.stop()
        await last.start()
        again = Client(last.config)
        assert await again.put(b"k") > 1
        await again.close()
        so_far = written
        await until(lambda: written >= so_far + 100)
        done.set()
