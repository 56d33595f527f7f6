"""Tests for managing users, roles and members with the async client."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from harness.async_runner import async_test
from kvorum import AccessDenied, AsyncClient, Compacted, Error
from kvorum.testing import Factory, Member

pytestmark = pytest.mark.realtime


@pytest.fixture
def member(kvorum_factory: Factory) -> Iterator[Member]:
    with kvorum_factory.member() as started:
        yield started


@async_test
async def test_roles_control_what_a_user_may_write(member: Member) -> None:
    async with AsyncClient(member.endpoint) as db:
        for name in ("root", "app"):
            await db.auth.add_user(name, password="secret")
            await db.auth.add_role(name)
            await db.auth.grant_role(name, name)
        await db.auth.change_password("app", "changed")
        await db.auth.grant_permission("app", "write", prefix="app/")
        assert len(await db.auth.permissions("app")) == 1
        await db.auth.enable()
    async with (
        AsyncClient(member.endpoint, user="root", password="secret") as root,
        AsyncClient(member.endpoint, user="app", password="changed") as app,
    ):
        await app.put("app/key", "value")
        await root.auth.revoke_permission("app", prefix="app/")
        with pytest.raises(AccessDenied):
            await app.put("app/key", "value")
        await root.auth.revoke_role("app", "app")
        assert await root.auth.roles(user="app") == []
        await root.auth.delete_user("app")
        await root.auth.delete_role("app")
        assert await root.auth.users() == await root.auth.roles() == ["root"]
        await root.auth.disable()
    async with AsyncClient(member.endpoint) as db:
        await db.put("key", "no login needed")


@async_test
async def test_learner_can_be_added_updated_and_removed(member: Member) -> None:
    async with AsyncClient(member.endpoint) as db:
        learner = await db.cluster.add_member("http://127.0.0.1:1", learner=True)
        await db.cluster.update_member(learner.id, "http://127.0.0.1:2")
        [updated] = [listed for listed in await db.cluster.members() if listed.learner]
        assert list(updated.peer_urls) == ["http://127.0.0.1:2"]
        with pytest.raises(Error, match="transferee"):
            await db.cluster.move_leader(learner.id)
        await db.cluster.remove_member(learner.id)
        assert len(await db.cluster.members()) == 1


@async_test
async def test_maintenance_keeps_the_current_revision(member: Member, tmp_path: Path) -> None:
    async with AsyncClient(member.endpoint) as db:
        old, new = await db.put("key", "old"), await db.put("key", "new")
        [status] = await db.cluster.status()
        await db.cluster.compact(new)
        await db.cluster.defragment(status.member)
        await db.cluster.disarm()
        with pytest.raises(Compacted):
            await db.get("key", revision=old)
        assert await db.cluster.snapshot(tmp_path / "snapshot") == new
