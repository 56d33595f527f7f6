"""Converts what earlier releases have stored, for ``kvorumutl upgrade``.

The serving code only recognizes earlier formats, so everything else about them is here. Each
conversion can be killed and repeated, and keeps the original until the result is verified.

These are all stored formats:

============================  ==========================================================  =========
format                        versions, with the first release of each                    converted
============================  ==========================================================  =========
Log, snapshot                 1 50470b4b
Database                      1 50470b4b, 2 c5d5082b, 3 c23b50c4                          1, 2
Directory of ``kvorum up``    1 8bdf4df4
Directory of ``embed.join``   1 c5d5082b, 2 0d58a54d                                      1
Directory of ``embed.local``  1 940b9664, 2 0d58a54d                                      1
Archive                       1 8bdf4df4, 2 c5d5082b, 3 0d58a54d, 4 e0af096e, 5 1.0.0rc1  1, 2, 3
Export                        1 b961dd37
``Queue``                     1 b961dd37, 2 0d58a54d, 3 e0af096e, 4 1.0.0rc1
``RateLimiter``               1 c5d5082b, 2 e0af096e
``lead.every``                1 0d58a54d, 2 e0af096e
Typed values                  1 8bdf4df4, 2 e0af096e
``Counter``                   1 c5d5082b
APScheduler, Celery's beat    1 c5d5082b, 2 1.0.0rc1
Celery's tasks and results    1 e0af096e, 2 5e0dc230, 3 1.0.0rc1
Django's cache, large values  1 1.0.0rc1
============================  ==========================================================  =========

All other versions are read as they are, with two exceptions. A ``RateLimiter`` converts version 1
when it is used, and a pydantic model with aliases needs ``populate_by_name=True`` to read version
1.

The version of the database stands for the whole directory ``member/``. Raise it if the log or the
manifest changes in a way that the previous release cannot read. Neither the row with that version
nor ``.kvorum-format`` affects hashes or snapshots, and releases that do not know them ignore them.

Two kinds of files follow the format of the archive instead: ``member/origin.json``, which a
conversion rewrites, and the changes in ``backup/`` that wait for their upload. A conversion moves
those to ``backup/not-uploaded/``, because the database has their results.

``tests/stored/`` has a sample of each version. ``tests/integration/hosting/upgrade/`` opens them,
and fails if the code writes other files, tables or fields than the newest sample has.
"""
