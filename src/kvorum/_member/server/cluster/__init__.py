"""Cooperation between members, other than the exchange of Raft messages.

- `membership_changes` changes the membership, and `transport_peers` passes it to the transport.
- HTTP requests between members: `leader_forward` and `lease_forward` send them to the leader,
  `peer_hashes` asks for hashes, and `peer_routes` serves them all.
- `transport_callbacks` gives the transport access to this member.
"""
