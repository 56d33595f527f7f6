"""The ``kvorum up`` command.

Without a terminal, it prints the join command only at its first start, and never the password.
"""

from __future__ import annotations

import os
import sys
from functools import partial

from kvorum._cli.up.finish_setup import finish_setup_with_retries
from kvorum._cli.up.flags import parse_arguments, refuse_setting_variables
from kvorum._cli.up.member_files import prepare_member_dir
from kvorum._cli.up.member_process import run_member
from kvorum._cli.up.output import is_stdout_journal, print_line, report_failure
from kvorum._common.member_env_file import DIR_ENV_VAR
from kvorum._common.shell_commands import format_command
from kvorum._common.supervision import start_thread_with_restarts
from kvorum._common.text_files import UnreadableTextError
from kvorum._hosting.daemon import process_setup
from kvorum._hosting.provisioning.errors import SetupError
from kvorum._hosting.provisioning.member_dir import MemberDir, get_default_member_path
from kvorum.client.errors import Error, OutcomeUnknown, Unavailable
from kvorum.compiled_modules import format_compile_advice, is_build_missing


def main(argv: list[str]) -> int:
    """Return the exit code. If a signal stops the member, the process exits by that signal."""
    args = parse_arguments(argv)
    process_setup.configure_signals()
    member_dir = MemberDir(args.data_dir or get_default_member_path(os.environ))
    try:
        if args.instances is not None:
            from kvorum._cli.up.instance import Instance

            return Instance(member_dir, args).run()
        refuse_setting_variables("ETCD_BACKUP_")
        is_new = not member_dir.has_member
        prepare_member_dir(member_dir, args)
    except SetupError as setup_error:
        return report_failure(str(setup_error))
    except (Unavailable, OutcomeUnknown) as error:
        return report_failure(
            f"The cluster is not responding: {error}. Make sure that more than half of its members"
            " are running. Then run this command again."
        )
    except Error as error:
        return report_failure(f"The cluster refused a request: {error}")
    except UnreadableTextError as error:
        return report_failure(f"{error}.")
    except OSError as error:
        return report_failure(
            f"{error.filename or member_dir.path}: {error.strerror}. Check that you can write to"
            " it."
        )
    if member_dir.path != get_default_member_path(os.environ):
        command = format_command("export", f"{DIR_ENV_VAR}={member_dir.path}")
        print_line(f"To use kvorumctl with this member, run: {command}")
    if is_build_missing():
        print_line(f"This server is not compiled. {format_compile_advice()}")
    # Print no token when a supervisor restarts the member: tokens are secret and would fill its
    # log.
    print_token = sys.stdout.isatty() or (is_new and not is_stdout_journal())
    task = partial(
        finish_setup_with_retries, member_dir, print_line, print_token=print_token, is_new=is_new
    )
    start_thread_with_restarts("up", task)
    return run_member(member_dir)
