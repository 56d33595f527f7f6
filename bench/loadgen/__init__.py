"""The load generator: a minimal gRPC client that needs less CPU than the server.

A gRPC library would need more. This client encodes requests once, and then only inserts the stream
ID and the key. It needs 2 to 10 us per operation with many requests in flight, and more with one
request per connection. With ``--indexed``, it sends headers through the HPACK table, like common
gRPC clients.
"""
