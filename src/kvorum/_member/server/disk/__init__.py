"""Writes the WAL to disk. `wal_writer` decides how each batch is written, and keeps the batches in
order. `aio_fsync` lets the kernel sync a file while the event loop continues."""
