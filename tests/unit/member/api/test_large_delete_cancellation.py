"""Tests for canceling calls that are in the queue of large delete requests."""

from __future__ import annotations

from unittest.mock import Mock

import pytest

from kvorum.member.api.rpc.large_delete_queue import LARGE_DELETE_MIN_KEYS, LargeDeleteQueue

pytestmark = pytest.mark.interpreted_only


@pytest.fixture
def queue(monkeypatch: pytest.MonkeyPatch) -> LargeDeleteQueue:
    monkeypatch.setattr(
        LargeDeleteQueue, "_find_largest_delete", lambda *_: (LARGE_DELETE_MIN_KEYS, b"a", b"b")
    )
    return LargeDeleteQueue(Mock(), Mock(closed=None), Mock(time=lambda: 0.0))


def submit_delete(queue: LargeDeleteQueue) -> Mock:
    call = Mock(done=False, cost=0, timeout=None)
    queue.submit(call, [], call.propose, 1)
    return call


def test_delete_queued_behind_canceled_delete_is_charged(queue: LargeDeleteQueue) -> None:
    assert not submit_delete(queue).charge_extra_cost.called
    submit_delete(queue).done = True
    assert submit_delete(queue).charge_extra_cost.called


def test_next_delete_waits_for_delete_canceled_after_proposal(queue: LargeDeleteQueue) -> None:
    first, second = submit_delete(queue), submit_delete(queue)
    queue._run_next_step()
    assert first.propose.called
    first.done = True
    for is_applied in False, True:
        first.cost = 0 if is_applied else 1
        queue._run_next_step()
        queue._run_next_step()
        assert second.propose.called == is_applied
