"""Takes a member's backups. `kvorum._operations.backup` has the archive and the scheduler."""
