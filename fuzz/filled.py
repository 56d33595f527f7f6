"""A member in a realistic state, with a large database, users and a history of requests."""

from __future__ import annotations

import shutil
from pathlib import Path
from typing import Final

from fuzz.case import FuzzCase, MultiStepCase, Violation
from fuzz.guarded import log_in_users, set_up_auth
from fuzz.interesting import LARGE_PREFIX, MANY_PREFIX
from fuzz.pair import ServerPairFixture
from fuzz.prepared import PUTS_PER_TXN, build_put_txns, cache_directory, run_member
from fuzz.world import FixtureConfig
from kvorum.common.pb import etcdserverpb as pb
from kvorum.common.pb import insightpb
from tests.harness.wait import wait_for

TXN: Final = "/etcdserverpb.KV/Txn"
COMPACT: Final = "/etcdserverpb.KV/Compact"
SPACE: Final = "/insightpb.Insight/Space"

SMALL_KEY_COUNT: Final = 60_000
LARGE_VALUE_COUNT: Final = 100
WARMUP_REQUESTS: Final = 1_000
"""Number of requests sent after startup to fill the member's request history."""


class PopulatedMemberFixture(ServerPairFixture):
    """Runs without etcd, and only checks that other clients are still served.

    The slow-request threshold is so low that every request is logged.
    """

    def __init__(self, directory: Path, config: FixtureConfig, **settings: object) -> None:
        shutil.copytree(_build_populated_data_dir() / "data", directory / "kvorum" / "data")
        super().__init__(
            directory,
            config._replace(etcd_path=None, max_latency=config.max_latency / 2),
            warning_unary_request_duration=0.001,
            log_level="warn",
            **settings,
        )
        log_in_users(self.kvorum)
        token = [("token", self.kvorum.tokens["root"])]
        # Writing ten or more keys at once is recorded as a separate event for each prefix.
        warmup = [
            txn
            for number in range(WARMUP_REQUESTS)
            for txn in build_put_txns(b"%d/" % number, 10, 10)
        ]
        self.kvorum.client.call_concurrently(TXN, warmup, metadata=token)
        # A member measures its space usage a few seconds after startup, or on request.
        wait_for(lambda: self._fetch_space_usage(token).counted, "the first space measurement")

    def _fetch_space_usage(self, token: list[tuple[str, str]]) -> insightpb.SpaceResponse:
        reply = self.kvorum.client.call_raw(SPACE, b"", metadata=token)
        return insightpb.SpaceResponse.FromString(reply.body)

    def run_case(self, case: FuzzCase) -> Violation | None:
        """Run the steps in order and return the first violation."""
        assert isinstance(case, MultiStepCase)
        for step in case.steps:
            violation = super().run_case(step)
            if violation is not None:
                return violation
        return None

    def is_usable(self) -> bool:
        return not self.kvorum.get_failure()


@cache_directory
def _build_populated_data_dir(directory: Path) -> None:
    """Populate a database with keys and users."""
    with run_member(directory, "--snapshot-count=100") as client:
        for requests in (
            build_put_txns(MANY_PREFIX, SMALL_KEY_COUNT, PUTS_PER_TXN),
            build_put_txns(LARGE_PREFIX, LARGE_VALUE_COUNT, 1, b"v" * 1_000_000),
        ):
            assert all(reply.ok for reply in client.call_concurrently(TXN, list(requests)))
        # Compaction also flushes the index, so copies of the directory need not rebuild it.
        request = pb.CompactionRequest(revision=2, physical=True)
        assert client.call_raw(COMPACT, request.SerializeToString()).ok
        set_up_auth(client)
