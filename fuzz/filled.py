"""A member as ordinary days leave it: much is stored, it has run for a while, and has users."""

from __future__ import annotations

import shutil
from pathlib import Path
from typing import Final

from fuzz.case import Case, Visit, Wrong
from fuzz.guarded import log_in, set_up
from fuzz.interesting import LARGE, MANY
from fuzz.pair import Pair
from fuzz.prepared import TOGETHER, member_in, once, puts
from fuzz.world import Means
from kvorum.common.pb import etcdserverpb as pb
from kvorum.common.pb import insightpb
from tests.harness.wait import wait_for

TXN: Final = "/etcdserverpb.KV/Txn"
COMPACT: Final = "/etcdserverpb.KV/Compact"
SPACE: Final = "/insightpb.Insight/Space"

KEYS: Final = 60_000
VALUES: Final = 100
USED: Final = 1_000
"""Requests since the member has started: it remembers some of each kind."""


class Filled(Pair):
    """There is no etcd beside it: what counts is whether others are served meanwhile. Every request
    counts as slow, so that it is logged."""

    def __init__(self, folder: Path, means: Means, **settings: object) -> None:
        shutil.copytree(_prepared() / "data", folder / "kvorum" / "data")
        super().__init__(
            folder,
            means._replace(reference=None, patience=means.patience / 2),
            warning_unary_request_duration=0.001,
            log_level="warn",
            **settings,
        )
        log_in(self.ours)
        token = [("token", self.ours.tokens["root"])]
        # Ten keys and more at once are an event to remember, if they are below another name.
        used = [txn for number in range(USED) for txn in puts(b"%d/" % number, 10, 10)]
        self.ours.client.at_once(TXN, used, metadata=token)
        # A member counts what it stores some seconds after its start, or when it is asked.
        wait_for(lambda: self._space(token).counted, "the first count")

    def _space(self, token: list[tuple[str, str]]) -> insightpb.SpaceResponse:
        reply = self.ours.client.raw(SPACE, b"", metadata=token)
        return insightpb.SpaceResponse.FromString(reply.body)

    def put(self, case: Case) -> Wrong | None:
        """Do one step after the other."""
        assert isinstance(case, Visit)
        for step in case.steps:
            wrong = super().put(step)
            if wrong is not None:
                return wrong
        return None

    def usable(self) -> bool:
        return not self.ours.ended()


@once
def _prepared(folder: Path) -> None:
    """Fill a database."""
    with member_in(folder, "--snapshot-count=100") as client:
        for some in (puts(MANY, KEYS, TOGETHER), puts(LARGE, VALUES, 1, b"v" * 1_000_000)):
            assert all(reply.ok for reply in client.at_once(TXN, list(some)))
        # A compaction also writes the index, which the copies then need not make again.
        request = pb.CompactionRequest(revision=2, physical=True)
        assert client.raw(COMPACT, request.SerializeToString()).ok
        set_up(client)
