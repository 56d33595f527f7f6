"""Like the file in ../site, which it runs first. TEST_MEMORY_BUG names a bug to plant.

Some bugs also pause, so that their race does not need luck.
"""

import math
import os
import runpy
import time

runpy.run_path(os.path.join(os.path.dirname(__file__), "..", "site", "sitecustomize.py"))


def plant_in_reader(name):
    from kvorum.client.session import SharedConnectionState
    from kvorum.client.shared_records import SharedRecords

    read = SharedRecords.read

    def read_one_by_one(self, keys, timeline):
        records = []
        for key in keys:
            if records:
                time.sleep(0.001)
            if not (result := read(self, (key,), timeline)):
                return None
            records += result[2]
        return *result[:2], records

    match name:
        case "an ended member is trusted":
            SharedRecords._is_alive = lambda *_: True
            # Otherwise, only the moment before a successor's first report would show it.
            SharedConnectionState.forget_shared_records = lambda _: None
        case "keys are not checked again":
            SharedRecords.read = read_one_by_one


def plant_in_member(name):
    from kvorum._hosting.local_store import lease_monitor
    from kvorum._hosting.local_store.record_publisher import RecordPublisher
    from kvorum._member.mvcc.kv_codec import encode_tombstone

    on_applied, vouch_until = RecordPublisher.on_applied, RecordPublisher.vouch_until

    def ignore_bulk_deletes(self, batch):
        bulk_deletes, batch.bulk_deletes = batch.bulk_deletes, []
        on_applied(self, batch)
        batch.bulk_deletes = bulk_deletes

    def publish_what_was_read(self, key):
        record = self._store.get(key) or encode_tombstone(key)
        self._server.loop.call_later(0.1, self._writer.publish, record)

    match name:
        case "the response comes first":
            RecordPublisher.on_applied = lambda self, batch: self._server.loop.call_later(
                0.005, on_applied, self, batch
            )
        case "bulk deletes are ignored":
            RecordPublisher.on_applied = ignore_bulk_deletes
        case "a read publishes an old record":
            RecordPublisher._on_key_read = publish_what_was_read
        case "there is no deadline":
            RecordPublisher.vouch_until = lambda self, _: vouch_until(self, math.inf)
        case "an ended member is trusted":  # the deadline would hide it if a restart is slow
            lease_monitor._MAX_CHECK_AGE_SECONDS = 600


if bug := os.environ.get("TEST_MEMORY_BUG"):
    with open("/proc/self/cmdline") as command:
        (plant_in_member if "kvorum._hosting.local_store" in command.read() else plant_in_reader)(
            bug
        )
