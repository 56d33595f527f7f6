"""etcdctl in a cluster with users, one of its members etcd's, prints what it prints for etcds."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

import pytest

from tests.e2e.auth.pair import FLAGS, tls_flags
from tests.harness.binaries import Binaries
from tests.harness.certificates import Authority
from tests.harness.cluster_ctl import ClusterPair, ClusterSide
from tests.harness.ctl import Run, run
from tests.harness.member import Member, MemberFactory
from tests.interop.stories import AUTH


class CertifiedSide(ClusterSide):
    """Its members also take clients by TLS, at the same ports, and know them by the common names of
    their certificates."""

    tls_flags: Sequence[str] = ()

    def plan(self, name: str, binary: Path | None = None) -> Member:
        member = super().plan(name, binary)
        member.flags += FLAGS
        if self.tls_flags:
            both = f"http://{member.endpoint},https://{member.endpoint}"
            member.flags += [f"--listen-client-urls={both}", *self.tls_flags]
        return member


def by_certificate(authority: Authority) -> list[Run]:
    """The commands of users who are known by their certificates."""

    def known(name: str) -> tuple[str, ...]:
        pair = authority.issue(name, file=name or "nameless")
        return f"--cacert={authority.ca}", f"--cert={pair.cert}", f"--key={pair.key}"

    root, ann, eve, nameless = map(known, ("root", "ann", "eve", ""))
    return [
        run(*root, "user", "add", "root", "--no-password"),
        run(*root, "user", "add", "ann", "--no-password"),
        run(*root, "user", "add", "bob:pw"),
        run(*root, "role", "add", "reader"),
        run(*root, "role", "grant-permission", "reader", "read", "open/", "--prefix"),
        run(*root, "user", "grant-role", "root", "root"),
        run(*root, "user", "grant-role", "ann", "reader"),
        run(*root, "auth", "enable"),
        run(*root, "put", "open/x", "1"),
        run(*root, "put", "closed", "1"),
        run(*ann, "get", "open/x"),
        run(*ann, "get", "open/", "--prefix"),
        run(*ann, "get", "open/", "--from-key"),
        run(*ann, "get", "closed"),
        run(*ann, "put", "open/x", "2"),
        run(*ann, "txn", "--interactive=false", stdin="\n\nget open/x\n\nget closed\n\n"),
        run(*ann, "watch", "closed"),
        run(*ann, "user", "get", "ann"),
        run(*ann, "user", "get", "root"),
        run(*ann, "role", "list"),
        run(*ann, "lease", "list"),
        run(*ann, "compact", "2"),
        run(*ann, "--user=bob:pw", "get", "open/x"),  # a token says more than a certificate
        run(*eve, "get", "open/x"),
        run(*eve, "user", "list"),
        run(*nameless, "get", "open/x"),
        run("get", "open/x"),
        run(*root, "user", "revoke-role", "ann", "reader"),
        run(*ann, "get", "open/x"),
        run(*root, "auth", "disable"),
        run(*nameless, "get", "open/x"),
    ]


@pytest.mark.parametrize("by", ["password", "certificate"])
def test_etcdctl_prints_what_it_prints_for_etcds(
    members: MemberFactory,
    reference: Binaries,
    new_etcd: Path,
    kvorum: Path,
    tmp_path: Path,
    by: str,
) -> None:
    """The same commands, put to all members in turn."""
    authority = Authority(tmp_path / "tls")
    flags = tls_flags(authority) if by == "certificate" else []
    sides = []
    for name, ours in (("old", new_etcd), ("new", kvorum)):
        side = CertifiedSide(members, ours, reference.etcdctl, tmp_path / name)
        side.tls_flags = flags
        side.start("abc", b=new_etcd)
        sides.append(side)
    pair = ClusterPair(*sides)
    steps = AUTH if by == "password" else by_certificate(authority)
    for number, step in enumerate(steps):
        # On a busy machine the usual 5 s may be over on one side alone.
        patient = "@" + "abc"[number % 3], "--command-timeout=60s", "--dial-timeout=60s"
        pair.play(replace(step, args=(*patient, *step.args)))
