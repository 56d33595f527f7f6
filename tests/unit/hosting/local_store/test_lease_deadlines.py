"""When the leases of a local store end, while the machine sleeps, reboots, and sets its clock."""

from __future__ import annotations

from pathlib import Path

import pytest

from harness.random_seeds import make_rng
from kvorum._common.types import LeaseID
from kvorum._hosting.local_store.deadline_file import DeadlineFile
from kvorum._hosting.local_store.lease_deadlines import Clocks, Deadline, LeaseDeadlines


@pytest.mark.parametrize(
    ("elapsed", "is_same_boot", "renewed", "unrenewed"),
    [
        pytest.param(Clocks(4, 4, 4), True, 6, 6, id="stopped"),
        pytest.param(Clocks(1, 50, 50), True, 9, -40, id="asleep"),
        pytest.param(Clocks(1, 1, 500), True, 9, 9, id="clock set"),
        pytest.param(Clocks(20, 20, 30), False, -10, -20, id="reboot"),
        pytest.param(Clocks(1, 50, 50), False, 9, -40, id="asleep, with unknown boots"),
        pytest.param(Clocks(20, 20, 3), False, 7, 7, id="reboot, and clock set back"),
    ],
)
def test_time_left_after_a_restart(
    elapsed: Clocks, is_same_boot: bool, renewed: float, unrenewed: float
) -> None:
    for is_renewed, expected in ((True, renewed), (False, unrenewed)):
        deadline = Deadline(LeaseID(1), is_renewed, Clocks(10, 10, 10))
        assert deadline.get_seconds_left(elapsed, is_same_boot=is_same_boot) == expected


def test_leases_end_exactly_on_their_own_clock(tmp_path: Path) -> None:
    """The model knows the deadline of each lease on the one clock that counts for it."""
    rng, now, saved_at = make_rng(), Clocks(0, 100, 10**9), Clocks(0, 0, 0)
    deadlines, file = LeaseDeadlines(), DeadlineFile(str(tmp_path))
    file.is_same_boot = lambda _: True  # not every system identifies its boots
    model: dict[LeaseID, tuple[bool, float]] = {}

    def get_left(lease: LeaseID) -> float:
        is_renewed, at = model[lease]
        return at - (now.awake if is_renewed else now.boot)

    for _ in range(2000):
        if now.has_jumped_since(saved_at):
            file.rewrite(deadlines.keep_only(model, saved_at := now))
        lease, seconds = LeaseID(rng.randrange(10)), rng.randint(1, 20)
        match rng.choice(["extend", "extend", "revoke", "run", "sleep", "set clock", "restart"]):
            case "extend":
                is_renewed = rng.random() < 0.5
                file.append(deadlines.set(lease, seconds, now, is_renewed=is_renewed))
                model[lease] = is_renewed, (now.awake if is_renewed else now.boot) + seconds
            case "revoke":
                model.pop(lease, None)
            case "run":
                now = now.add(seconds / 4)
            case "sleep":
                now = now.add(seconds)._replace(awake=now.awake)
            case "set clock":
                now = now._replace(wall=now.wall + rng.choice([-100, 100]))
            case _:
                now = now.add(seconds / 4)._replace(boot=now.boot + seconds)
                deadlines, saved = LeaseDeadlines(), file.load(now)
                for lease in model:
                    left, is_renewed = saved[lease]
                    deadlines.set(lease, left, now, is_renewed=is_renewed)
        earliest = deadlines.get_earliest()
        for lease in model.keys() & deadlines.pop_ended(now):
            assert get_left(lease) <= 0 and earliest <= now.boot, "it has ended early"  # noqa: PT018
            del model[lease]
        for lease, (is_renewed, _) in list(model.items()):
            assert deadlines.get(lease, now) == (lease, is_renewed, now.add(get_left(lease)))
            assert is_renewed or get_left(lease) > 0, "it has outlived its time"
    file.close()
