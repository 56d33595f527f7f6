"""The JSON gateway, for clients without gRPC. It serves every method that has a path in
`api.method_table`. If a request to ``/v3/lease/grant`` omits the ``ID``, the server chooses one.

`jsonpb` converts messages to JSON and back. `gateway` turns an HTTP request into a call of the same
handler that gRPC uses, and `responses` turns the handler's response into an HTTP response.
"""
