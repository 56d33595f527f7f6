"""The logic of each client method, shared by the async and blocking clients (see `plan.Plan`).

``put_many`` encodes its next batch, and ``range`` decodes its last page, while the server works.
Only one request is in flight, so a failure leaves no gap. If all members have version 3.7 or later,
nested transactions carry 1,777 keys within the limit of 128 operations.
"""
