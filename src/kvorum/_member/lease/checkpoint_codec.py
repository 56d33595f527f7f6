"""Kvorum's own lease checkpoints, which etcd stores but never uses.

etcd's checkpoint is a positive ``remaining_TTL``. An etcd leader whose gate ``LeaseCheckpoint`` is
off never clears it, and renews the lease only for that time. Such a value is not safe as a default,
because it can reach etcd in the log, in a snapshot or in a backup.

Kvorum's checkpoint is a negative number in the same field. etcd 3.5 to 3.7 and earlier builds of
Kvorum store it unchanged, so hashes stay equal, but give the lease its full TTL. They do not clear
it when they renew the lease. So the number also contains an *epoch*: a random ID for an unbroken
series of leaders that clear checkpoints. Only the checkpoints of the current epoch are valid.

Members keep the epoch in their manifest instead of the database, so it does not survive a restore.
"""

from __future__ import annotations

from typing import Final, NamedTuple

_VALUE_BITS: Final = 34
"""Enough for the longest TTL."""
EPOCH_LIMIT: Final = 1 << (63 - _VALUE_BITS)
"""Epochs are positive, and lower than this."""


class CheckpointEpoch(NamedTuple):
    """States that the leader of ``term`` uses the epoch ``id``. In the log, this is a checkpoint of
    lease 0, which never exists, with the term in place of the seconds."""

    id: int
    term: int


def encode_checkpoint(epoch: int, seconds: int) -> int:
    """Return the ``remaining_TTL`` for a lease that has this many seconds left."""
    assert 0 < epoch < EPOCH_LIMIT, epoch
    assert 0 < seconds < 1 << _VALUE_BITS, seconds
    return -(epoch << _VALUE_BITS | seconds)


def decode_checkpoint(remaining: int) -> tuple[int, int]:
    """Return the epoch and the seconds in a negative ``remaining_TTL``."""
    assert remaining < 0, remaining
    return divmod(-remaining, 1 << _VALUE_BITS)
