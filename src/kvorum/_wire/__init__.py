"""The protocols and formats that clients and servers share. They know nothing of a member's state.

`net` has addresses, sockets and TLS, `http2` has HTTP/2 and gRPC, `pb` has the protobuf messages,
and `bolt` reads etcd's database files.
"""
