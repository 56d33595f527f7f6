"""Automatic backups: periodic full backups, and all changes between them.

An archive is a directory, or a bucket on S3, Google Cloud or Azure. Each path CLUSTER/TIMELINE in
it contains:

====================================  ==============================================================
``full/REVISION-ID.db.zst``           a full backup, as written by ``etcdctl snapshot save``,
                                      complete at least up to REVISION
``changes/AFTER-LAST-MARK-ID.pb.zst`` a ``backuppb.Increment`` with the changes after revision
                                      AFTER, up to LAST
``tests/REVISION-ID.json``            a successful test: everything up to REVISION was read back,
                                      and matched the cluster
``damaged/REVISION-ID.json``          the object with this REVISION, TIME, SEQUENCE and WRITER has
                                      failed a test
====================================  ==============================================================

``CLUSTER/keys/KEY-RANDOM`` publishes a public key. ``CLUSTER/lineage/RANDOM-DIGEST.json`` records
which clusters this one replaces, which timelines have diverged, which line of history an operator
has chosen, and how backups are encrypted and kept: see ``lineage.py`` and ``protection.py``. Both
are written again with each full backup. The record of a new choice also has its number after
RANDOM.

CLUSTER is the cluster's id in hexadecimal, and ID is ``TIME-SEQUENCE-SIZE-WRITER-RANDOM-DIGEST``.
Everything up to the revision in the name was written by TIME, in UTC. SEQUENCE orders objects with
the same revisions, even if a clock was set back. With SIZE, in bytes, a listing shows which objects
were cut short. WRITER changes whenever a process takes over the backups. RANDOM is a nonce, so that
nothing is ever overwritten. DIGEST is 24 bytes of the object's SHA-256. Names end in ``.age`` if
the content is encrypted.

Signed names have ``-KEY-SIGNATURE`` after DIGEST: the first 8 digits of the public key, and the
Ed25519 signature of the text ``kvorum backup NAME``, where NAME is the whole name without
``-SIGNATURE``. Digest and signature are encoded in URL-safe base64.

A timeline is a history without gaps. The member that takes the backups continues the newest
timeline. If that is impossible, because changes were lost or the timeline has writes that the
cluster lacks, it starts a new one, whose changes are uploaded after its first full backup. MARK is
a checksum of revision LAST, which members compare with their own history.

Times come from the clock of the member that takes the backups, and are accurate to within two
seconds. Backups with future dates do not displace others, and the store's clock decides which are
old enough to delete. Names have up to 246 characters, so a ``file://`` archive needs a file system
that allows file names of that length.

``foreign_objects.py`` recognizes the names of other releases, and `kvorum._hosting.upgrade`
converts earlier ones.

Read in this order: ``object_names.py``, ``timelines.py`` (which objects are needed to restore a
revision), ``listing.py`` (which objects are authentic), ``lineage.py`` and ``forks.py`` (which
history is the current one), ``catalog.py``, ``restore_point.py`` (what a restore returns), and
``scheduler.py``, ``writer.py`` and ``checker.py`` (when and how backups are taken).
"""
