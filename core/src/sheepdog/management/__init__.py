"""The management API: every operation of an administrator, written once (docs/management-api.md).

The operations are coroutines that send management commands through a ``CommandChannel``. Programs and ``dog`` run them
over the network (``sheepdog.client.management``). Front ends, such as REST and the web page, run the same code inside
a sheep, through ``FrontEndContext.commands``.

* ``api``: the class ``Management``, which combines the modules below;
* ``base``: sends commands, and finds the volume or snapshot that a caller means;
* ``volumes``, ``snapshots``, ``volume_settings``, ``attachments``, ``nvme``, ``schedules``, ``tokens``, ``cluster``,
  ``hosts``, ``jobs``: the operations;
* ``records``: what they return; ``errors``: what they raise besides ``sheepdog.errors``.

This file imports nothing, so that a command pays only for the modules that it uses.
"""
