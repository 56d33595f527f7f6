"""The command ``celery kvorum``.

Celery imports the commands of all installed packages when it starts. That is also how a worker or
``celery report`` learns to hide the password in ``kvorum_url`` if only beat uses Kvorum.
"""

from __future__ import annotations

import click

from kvorum.integrations.celery.configuration import exit_on_invalid_settings
from kvorum.integrations.celery.store_names import find_store
from kvorum.integrations.stores import describe_store


@click.command("kvorum")
@click.pass_context
def show_store(context: click.Context, /, **_preload_options: object) -> None:
    """Print the store that Kvorum's settings name."""
    with exit_on_invalid_settings():
        click.echo(describe_store(find_store(context.obj.app)))
