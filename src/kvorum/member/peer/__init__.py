"""Communication between members: etcd's protocol for raft messages, "rafthttp", over HTTP/1.1.

Read ``transport_interface`` first, the contract between a member and its transport. Then read
``rafthttp``, the transport; ``peers``, its connections to another member; ``handshake`` and the
codecs, the wire format; and ``http_handler``, which serves requests on the peer port.
"""
