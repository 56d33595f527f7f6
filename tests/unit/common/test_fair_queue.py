from __future__ import annotations

from collections import Counter
from types import SimpleNamespace

from hypothesis import given
from hypothesis import strategies as st

from kvorum._common.fair_queue import FairQueue, identify_client

CLIENT_COUNT = 3


@given(st.lists(st.tuples(st.integers(1, CLIENT_COUNT), st.booleans()), min_size=50))
def test_no_client_waits_for_more_than_two_rounds(steps: list[tuple[int, bool]]) -> None:
    queue: FairQueue[tuple[int, int]] = FairQueue()
    waiting: list[tuple[int, int]] = []
    # For each client, count how many other items have been served while it was waiting.
    skipped: Counter[int] = Counter()
    for number, (client, is_take) in enumerate(steps):
        if not is_take:
            queue.put(client, (client, number))
            waiting.append((client, number))
            if queue.count(client) == 2:
                # A second item can move the client to the end of the backlog queue, so restart its
                # count.
                skipped[client] = 0
        elif waiting:
            client, number = queue.pop()
            assert (client, number) == next(item for item in waiting if item[0] == client)
            waiting.remove((client, number))
            skipped.update({item[0] for item in waiting})
            skipped[client] = 0
            assert max(skipped.values()) < 2 * CLIENT_COUNT
        assert len(queue) == len(waiting)


def test_single_items_alternate_with_backlogs() -> None:
    queue: FairQueue[str] = FairQueue()
    for client in "AABBCCxyz":
        queue.put(client, client)
    assert "".join(queue.pop() for _ in range(9)) == "xAyBzCABC"


def test_client_is_identified_by_connection_or_peer_address() -> None:
    """All calls on a connection count as one client, regardless of the protocol."""
    conn = object()
    assert identify_client(SimpleNamespace(conn=conn, peer="a:1")) is conn
    assert identify_client(SimpleNamespace(peer="a:1")) == identify_client(
        SimpleNamespace(peer="a:1")
    )
    unix_caller, anonymous = SimpleNamespace(peer=""), object()
    assert identify_client(unix_caller) is unix_caller
    assert identify_client(anonymous) is anonymous
