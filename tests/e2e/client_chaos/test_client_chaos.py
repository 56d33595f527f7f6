"""Both forms of the client, and all recipes, keep their guarantees under overlapping random faults.

``make client-chaos`` runs the long tests.
"""

from __future__ import annotations

import asyncio
import random
import time
from collections import Counter
from collections.abc import Callable
from pathlib import Path
from typing import Any, Final

import pytest

from kvorum._toolkit.aio import call_context as aio_recipes
from kvorum._toolkit.blocking import call_context as blocking_recipes
from kvorum.client import session
from kvorum.client.aio.lock_resource import LockResource
from kvorum.client.aio.transport import Transport
from kvorum.client.login import Authenticator
from kvorum.client.operations.watch import WatchPositionTracker
from kvorum.client.plan import Plan
from tests.e2e.client_chaos import faulty_cluster
from tests.e2e.client_chaos.chaos_round import ChaosRound, Setup, generate_setup

pytestmark = pytest.mark.slow

SAMPLE: Final = Setup(
    members=3,
    has_password=True,
    max_streams=4,
    forms=["async", "blocking"],
    restores=[True, False],
    fault_seconds=8,
)


def run_and_check_log(
    chaos: ChaosRound, binary: Path, directory: Path, caplog: pytest.LogCaptureFixture
) -> None:
    """The exceptions of tasks that nobody waits for only show in asyncio's log."""
    caplog.clear()
    chaos.run(binary, directory)
    errors = {record.getMessage() for record in caplog.records if record.exc_info}
    assert all("has set aside the job" in error for error in errors), str(errors)


def test_sample(kvorum: Path, tmp_path: Path, seed: int) -> None:
    """A restore and an outage would take too long together, so the seed picks one."""
    # Beside other tests, requests are so slow that four streams cannot carry the workload.
    setup = SAMPLE._replace(restores=[seed % 3 == 0], max_streams=16)
    ChaosRound(setup, seed).run(kvorum, tmp_path)


@pytest.mark.long
@pytest.mark.timeout(0)
@pytest.mark.parametrize("server", ["kvorum", "etcd37_binary"])
def test_random_rounds(
    request: pytest.FixtureRequest,
    server: str,
    tmp_path: Path,
    seed: int,
    caplog: pytest.LogCaptureFixture,
) -> None:
    """Run rounds with consecutive seeds for ``--fault-seconds``."""
    ends_at = time.monotonic() + request.config.getoption("fault_seconds")
    totals: Counter[str] = Counter()
    while not totals or time.monotonic() < ends_at:
        setup = generate_setup(random.Random(seed))
        print(f"--seed {seed}: {setup}")
        chaos = ChaosRound(setup, seed)
        run_and_check_log(chaos, request.getfixturevalue(server), tmp_path / str(seed), caplog)
        totals += chaos.totals + Counter(rounds=1)
        print(f"recovered within {chaos.recovery_seconds:.1f} s; so far: {dict(totals)}")
        seed += 1


# Bugs that the client once had


def keep_login_error(patch: pytest.MonkeyPatch) -> None:
    renew, errors = Authenticator.renew_token, {}

    def renew_token(self: Authenticator, *args: Any, **kwargs: Any) -> Plan[Any]:
        if self.token.needs_renewal and self in errors:
            return errors[self]
        if error := (yield from renew(self, *args, **kwargs)):
            errors[self] = error
        return error

    patch.setattr(Authenticator, "renew_token", renew_token)


def share_one_connection(patch: pytest.MonkeyPatch) -> None:
    get_channel = Transport._get_channel

    def open_stream(self: Transport, step: Any) -> Any:
        return get_channel(self, step.endpoint, 0).open_stream(step.path, step.metadata)

    patch.setattr(Transport, "_get_channel", lambda self, server, _: get_channel(self, server, 0))
    patch.setattr(Transport, "_open_stream", open_stream)


def share_lock_objects(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(LockResource, "_is_local_turn", lambda _: True)


def close_sockets_of_transports(patch: pytest.MonkeyPatch) -> None:
    connect = asyncio.BaseEventLoop.create_connection

    async def create_connection(*args: Any, **kwargs: Any) -> Any:
        try:
            return await connect(*args, **kwargs)
        except BaseException:
            if sock := kwargs.get("sock"):
                sock.close()
            raise

    patch.setattr(asyncio.BaseEventLoop, "create_connection", create_connection)
    patch.setattr(faulty_cluster, "FAULTS", ("pause in handshake",))  # a sample has few faults


def ignore_restores(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(session, "is_linearizable", lambda _: False)


def ignore_progress(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(WatchPositionTracker, "_has_reliable_progress", lambda _: False)


def wait_through_outages(patch: pytest.MonkeyPatch) -> None:
    for module in (aio_recipes, blocking_recipes):
        patch.setattr(module.RecipeCallContext, "without_waiting", module.RecipeCallContext)


@pytest.mark.long
@pytest.mark.timeout(600)
@pytest.mark.filterwarnings("ignore")  # a round that fails abandons its workers
@pytest.mark.parametrize(
    ("plant", "symptom"),
    [
        (keep_login_error, "workers that (do not work|miss the last write)"),
        (share_one_connection, "starved|workers that (have not started|do not work)"),
        (share_lock_objects, "it has two holders"),
        (close_sockets_of_transports, "is used by transport"),
        (ignore_restores, "are behind.*mirror_log"),
        (ignore_progress, "are behind.*watch_quiet_key"),
        (wait_through_outages, "(add_to_counter|put_job).*it took"),
    ],
)
def test_planted_bug_is_found(
    kvorum: Path,
    tmp_path: Path,
    seed: int,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
    plant: Callable[[pytest.MonkeyPatch], None],
    symptom: str,
) -> None:
    plant(monkeypatch)
    with pytest.raises(AssertionError, match=symptom):
        run_and_check_log(ChaosRound(SAMPLE, seed), kvorum, tmp_path, caplog)
