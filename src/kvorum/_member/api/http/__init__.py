"""Non-gRPC HTTP on the client port. `service` finds the handler for a path. The other modules
contain the handlers for health checks, metrics and debugging."""
