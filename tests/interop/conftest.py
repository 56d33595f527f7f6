"""Fixtures for the etcd interoperability tests."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.harness.binaries import EtcdBinaries
from tests.harness.cluster_ctl import ClusterEtcdctlRunner
from tests.harness.member import MemberFactory


@pytest.fixture
def mixed_cluster(
    members: MemberFactory, etcd35: EtcdBinaries, kvorum: Path, tmp_path: Path
) -> ClusterEtcdctlRunner:
    """A cluster in which a and c are Kvorum, and b is etcd 3.5."""
    return ClusterEtcdctlRunner(members, kvorum, etcd35.etcdctl, tmp_path).start(
        "abc", b=etcd35.etcd
    )
