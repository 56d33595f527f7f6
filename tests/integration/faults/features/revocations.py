"""Storing a revocation."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from kvorum import Client
from kvorum._toolkit.task_queue.revocations import store_revocations
from tests.harness.faults import Call, Feature, Model, Scenario, me, other


class RevocationModel(Model):
    initial = False

    def revoke(self, state: bool, call: Call) -> Iterator[tuple[bool, Any]]:
        yield True, None

    def lift(self, state: bool, call: Call) -> Iterator[tuple[bool, Any]]:
        yield False, state


class Revocations(Feature):
    forms = ("blocking",)
    role = ("celery/",)
    permanent_keys = ("celery/broadcasts/fence", "celery/broadcasts/fence-receipt")
    model = RevocationModel()
    scenarios = (Scenario("revoke", me.revoke(), after=[other.lift()]),)
    finally_ = (other.lift(),)

    async def open(self) -> None:
        self.store = Client(self.url).namespace("celery/")

    async def close(self) -> None:
        self.store.close()

    async def revoke(self) -> None:
        store_revocations(self.store, ["id/a", "id/b"])

    async def lift(self) -> bool:
        return bool(self.store.delete(prefix="revoked/"))
