"""The gRPC services. `api.method_table` names the handler of each method, `service_registry`
creates them, `interceptors` rejects calls that the member cannot serve in its current state, and
`call_metrics` counts the calls."""
