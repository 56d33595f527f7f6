"""Cooperation between members, other than the exchange of Raft messages.

`coordinator` holds most of these components, and connects them to the rest of the server.

- Members and versions: `membership_changes` changes the membership, and `transport_peers` passes it
  to the transport. `cluster_version`, `storage_version` and `downgrade` determine which release of
  etcd the cluster is compatible with.
- The leader: `leader_tracker` knows the current leader, and `leader_transfer` transfers leadership.
  `late_heartbeats` warns about late heartbeats. `election_tick_advance` shortens the first
  election, and `timeout_cause` determines the cause of timeouts.
- HTTP requests between members: `leader_forward` and `lease_forward` send them to the leader, and
  `peer_routes` serves them.
- `transport_callbacks` gives the transport access to this member.
- Data corruption: `corruption` compares the members' data, using `peer_hashes`.
"""
