"""Fixtures for the tests beside etcd."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.harness.binaries import Binaries
from tests.harness.cluster_ctl import ClusterSide
from tests.harness.member import MemberFactory


@pytest.fixture
def mixed(members: MemberFactory, reference: Binaries, kvorum: Path, tmp_path: Path) -> ClusterSide:
    """A cluster in which a and c are Kvorum, and b is etcd 3.5."""
    return ClusterSide(members, kvorum, reference.etcdctl, tmp_path).start("abc", b=reference.etcd)
