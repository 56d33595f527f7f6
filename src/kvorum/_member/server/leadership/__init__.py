"""Who leads, and how leadership changes hands.

- `tracker` knows the current leader, and whether this member may act as the leader.
- `transfer` hands leadership to another member.
- `fast_failover` and `election_tick_advance` shorten elections.
- `lost_proposals` finds the requests that a former leader has lost, and `timeout_cause` explains
  why a request has timed out. `late_heartbeats` warns about late heartbeats.
"""
