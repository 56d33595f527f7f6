"""Communication between members: etcd's protocol for raft messages, "rafthttp", over HTTP/1.1.

Read ``transport_interface`` first, the contract between a member and its transport. Then read
``rafthttp``, the transport; ``peers``, its connections to another member; ``handshake`` and the
codecs, the wire format; and ``http_handler``, which serves requests on the peer port.

Members announce in their stream headers which database files they can use, and etcd ignores these
headers. While a peer does not respond at all, all attempts to connect to it share one `backoff`. If
connections only work in one direction, `reverse_dial` asks the peer to connect instead.
"""
