"""Leases: if a client stops renewing its lease, the keys attached to it are deleted.

Grants and revocations go through the log, but renewals do not: only the leader knows how much time
a lease has left, and it proposes the revocation when that time is up. Only the key index knows
which keys a lease has. Start reading with ``lessor.py``.
"""
