"""Fixtures for the etcd interoperability tests."""

from __future__ import annotations

from pathlib import Path

import pytest

from harness.etcdctl_cluster_runner import ClusterEtcdctlRunner
from harness.member_process import MemberFactory
from harness.server_binaries import EtcdBinaries


@pytest.fixture
def mixed_cluster(
    members: MemberFactory, etcd35: EtcdBinaries, kvorum: Path, tmp_path: Path
) -> ClusterEtcdctlRunner:
    """A cluster in which members "a" and "c" run Kvorum, and member "b" runs etcd 3.5."""
    return ClusterEtcdctlRunner(members, kvorum, etcd35.etcdctl, tmp_path).start(
        "abc", b=etcd35.etcd
    )
