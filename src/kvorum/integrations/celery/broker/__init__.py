"""Kvorum as Celery's broker: a transport for kombu. See docs/integrations/celery.md.

Queues keep their messages until they are acknowledged (`kvorum._toolkit.task_queue`). The temporary
queues of remote control and events keep nothing: such a message overwrites
``broadcasts/EXCHANGE/WORD``, and their consumers watch that key. All waiting happens in the
client's thread, not in Celery's loop.

``transport.py`` creates the channels. They and their receivers only know ``base_transport.py``.
"""
