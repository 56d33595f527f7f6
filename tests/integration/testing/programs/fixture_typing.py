"""Check the type annotations of the fixture classes.

`make check` type-checks this file and rejects unused "ignore" comments, so it fails if the type
checker misses one of the deliberate mistakes.
"""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from kvorum.testing import Cluster, Factory, Member, MemberError


@pytest.fixture(scope="module")
def small_member(kvorum_factory: Factory) -> Iterator[Member]:
    with kvorum_factory.member(quota_backend_bytes=1 << 24) as member:
        yield member


def test_correct_usage_passes_type_check(
    kvorum: Member, kvorum_cluster: Cluster, small_member: Member
) -> None:
    endpoints: list[str] = [kvorum.endpoint, small_member.url, *kvorum_cluster.endpoints]
    assert len(set(endpoints)) == 5
    leader: Member = kvorum_cluster.leader()
    leader.slow_disk(seconds=0.01)
    assert kvorum.port != leader.port


def test_incorrect_usage_fails_type_check(
    kvorum: Member, kvorum_cluster: Cluster, kvorum_factory: Factory
) -> None:
    with pytest.raises(AttributeError):
        kvorum.leader()  # type: ignore[attr-defined]
    with pytest.raises(TypeError):
        kvorum_cluster.members[0].slow_disk("long")  # type: ignore[arg-type]
    with pytest.raises(MemberError), kvorum_factory.member(quota="1"):  # type: ignore[call-arg]
        pass
