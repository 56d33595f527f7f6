"""The logic of each client method, shared by the async and blocking clients (see `plan.Plan`)."""
