"""The gRPC services. `api.methods` names the handler of each method, `services` creates them,
`interceptors` rejects calls that the member cannot serve in its current state, and `call_metrics`
counts the calls."""
