"""Servers, clients and helpers that the tests share with `bench`, `fuzz` and `scripts`.

Only tests may import from ``tests/``, so a helper that other code needs belongs here. These are
the modules to start with, by task:

- **Run real processes:** `member_process`, `process_cluster`, `server_fixtures` and
  `server_binaries`. `simulated_hosts` runs ``kvorum up``, and `forkserver` makes all this fast.
- **Run members in the test's process:** `embedded_member`, `embedded_cluster`, and
  `inprocess_cluster` on a `fake_network`.
- **Test one component without a server:** `backend_helpers`, `fake_backend`, `lessor_helpers`,
  `store_steps` and `wal_frames`.
- **Send requests:** `grpc_client`, `async_grpc_client`, `etcdctl_runner` and `client_forms`.
  `dashboard` has a browser.
- **Cause faults:** `faults` tries each one at each request. For networks, there are `flaky_proxy`,
  `network_namespaces` and `slow_dns`; for disks, `wal_corruption` and `stalled_backend_commits`;
  for code, `failpoint_client` and `injected_bugs`.
- **Check what clients saw:** `history`, `porcupine` and `watch_recorder`.
- **Compare with etcd:** `auth_requests`, `auth_comparison`, `gateway_requests`,
  `sequence_shrinker` and `heavyload`. `etcd37_build` builds etcd.
- **Provide other services:** `certificates`, `dns_server`, `fake_s3`, `s3_server` and `postgres`.
- **Act as a user:** `doc_example_runner`, `example_process`, `user_project` and `operator_advice`.
  `stored_samples` has the data of earlier releases.
- **Wait, and avoid collisions:** `polling`, `free_ports` and `random_seeds`.
- **Decide what runs:** `pytest_plugin`, `changed_code`, `prerequisites` and `realtime_guard`.
"""
