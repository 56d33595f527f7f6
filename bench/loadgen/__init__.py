"""The load generator: a minimal gRPC client that needs less CPU than the server."""
