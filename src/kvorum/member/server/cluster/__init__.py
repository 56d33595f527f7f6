"""What members do for each other beyond exchanging Raft's messages.

`coordinator` holds most of these parts, and connects them to the rest of the server.

- Members and versions: `members` changes the membership, and `peerlist` passes it to the transport.
  `versions`, `storage_version` and `downgrade` determine which release of etcd the cluster is
  compatible with.
- The leader: `leadership` knows the current leader, and `handover` transfers leadership.
  `heartbeats` warns about late heartbeats. `firstticks` shortens the first election, and `blame`
  determines the cause of timeouts.
- Requests between members, over HTTP: `forwarder` and `lease_forward` send them to the leader, and
  `get_peer_routes` serves them.
- `host` gives the transport access to this member.
- Data corruption: `corruption` compares the members' data, using `peer_hashes`.
"""
