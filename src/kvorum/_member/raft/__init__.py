"""The Raft consensus algorithm as a pure state machine, with the features of etcd's raft library.

Section and figure numbers refer to the Raft paper, "In Search of an Understandable Consensus
Algorithm" (Ongaro and Ousterhout), unless they are marked "thesis". Those refer to Ongaro's
"Consensus: Bridging Theory and Practice".

The state machine does no I/O, starts no threads and has no clock. The server calls a ``RawNode``
with ticks, messages and proposals, and then collects the work that results from them:

    send(node.take_messages())      # appends go out before the local sync (thesis, section 10.2.1)
    write = node.take_unstable()    # write and sync it, then add it to the storage
    send(node.on_persisted(write))  # may commit; releases votes and acknowledgements
    batch = node.take_committed()   # apply it
    node.on_applied(batch[-1].index)

The server can take further writes while earlier ones are in progress. It must follow these rules:

- Complete the writes in the order in which they were taken.
- Call ``report_snapshot`` for every ``MsgSnap``, whether or not it was delivered.
- Call ``apply_conf_change`` when applying a configuration change, unless the change is rejected.
- If a write contains a snapshot, skip the entries that are still waiting to be applied, including
  configuration changes. The snapshot replaces them.
- A snapshot of applied entries can reach the disk before the commit index does. After a restart,
  the commit index in the storage must be at least the snapshot's index.

Differences from the paper
--------------------------
- A configuration takes effect when its entry is applied, not when it is appended.
- Learners also grant votes.
- Pre-vote, check-quorum and leader leases are optional.

Differences from etcd's raft
----------------------------
- A sole voter serves reads only after it has committed an entry in its term, like any other
  leader, because the commit index on its disk may be out of date.
- The number of waiting reads is limited. If a configuration change makes the quorum smaller, reads
  that the new quorum has already confirmed are served immediately.
- A lease does not prevent members from voting for their own leader if it campaigns again
  (``election.is_in_leader_lease``).

The modules, in reading order
-----------------------------
- ``types``, ``errors``, ``config``: messages and other values, errors, settings.
- ``log``: the whole log. It combines ``storage`` (entries on disk) with those that are not yet.
- ``quorum``, ``progress``, ``tracker``: majorities, and what a leader knows about each member's
  log.
- ``core``: a member's state and roles.
- ``step``: selects the function that handles a message. These functions are in ``election``,
  ``follower``, ``replication``, ``heartbeat``, ``read_index`` (with ``read_only``) and
  ``membership`` (with ``confchange``).
- ``rawnode``: the interface to the server.
- ``message_validation``: the server's checks of messages from peers, before raft sees them.
- ``codec``, ``protobuf_wire``, ``entry_size``: encoding, decoding and encoded sizes.

Storage
-------
etcd's raft sends messages to its storage threads, whereas this one is called directly. Votes and
acknowledgements are part of a ``PendingStorageWrite``, so they cannot leave before its sync. A
write from an older term does not make entries stable, because a pending write may replace them. The
tests that replay etcd's traces print these calls as etcd's messages.
"""
