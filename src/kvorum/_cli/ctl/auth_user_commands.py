"""The commands ``auth`` and ``user``."""

from __future__ import annotations

from typing import Final

from kvorum._cli.ctl.connection import (
    Connection,
    prompt_password,
    require_args,
    send_and_print,
)
from kvorum._cli.ctl.printer import (
    BASIC_FORMATS,
    DEFAULT_FORMATS,
    check_output_format,
    format_name,
    print_response,
    write_stdout,
)
from kvorum._cli.framework.argparser import Invocation
from kvorum._cli.framework.errors import EXIT_BAD_ARGS, CommandError
from kvorum._common.password_files import read_password_line
from kvorum._wire.pb import authpb
from kvorum._wire.pb import etcdserverpb as pb
from kvorum.client.errors import Error
from kvorum.client.rpc_methods import (
    AUTH_DISABLE,
    AUTH_ENABLE,
    AUTH_STATUS,
    ROLE_ADD,
    ROLE_GET,
    USER_ADD,
    USER_DELETE,
    USER_GET,
    USER_GRANT,
    USER_LIST,
    USER_PASSWORD,
    USER_REVOKE,
)

_NO_ROOT_ROLE: Final = "etcdserver: root user does not have root role"
_ROLE_EXISTS: Final = "etcdserver: role name already exists"


def run_auth_enable(invocation: Invocation) -> int:
    """Enable authentication. Like etcdctl, this grants the role root to the user root, if it does
    not have the role."""
    require_args(invocation, 0, 0, "auth enable command does not accept any arguments")
    connection = Connection(invocation)
    try:
        connection.request(AUTH_ENABLE, pb.AuthEnableRequest())
    except Error as error:
        if error.message != _NO_ROOT_ROLE:
            raise
        _grant_root_role(connection)
        connection.request(AUTH_ENABLE, pb.AuthEnableRequest())
    write_stdout("Authentication Enabled\n")
    return 0


def _grant_root_role(connection: Connection) -> None:
    try:
        connection.request(ROLE_ADD, pb.AuthRoleAddRequest(name="root"))
    except Error as error:
        if error.message != _ROLE_EXISTS:
            raise
    connection.request(USER_GRANT, pb.AuthUserGrantRoleRequest(user="root", role="root"))


def run_auth_disable(invocation: Invocation) -> int:
    require_args(invocation, 0, 0, "auth disable command does not accept any arguments")
    Connection(invocation).request(AUTH_DISABLE, pb.AuthDisableRequest())
    write_stdout("Authentication Disabled\n")
    return 0


def run_auth_status(invocation: Invocation) -> int:
    require_args(invocation, 0, 0, "auth status command does not accept any arguments")
    check_output_format(invocation, BASIC_FORMATS)
    response = Connection(invocation).request(AUTH_STATUS, pb.AuthStatusRequest())
    return print_response(
        invocation,
        response,
        lambda: (
            f"Authentication Status: {str(response.enabled).lower()}\n"
            f"AuthRevision: {response.authRevision}\n"
        ),
    )


def run_user_add(invocation: Invocation) -> int:
    [arg] = require_args(invocation, 1, 1, "user add command requires user name as its argument")
    check_output_format(invocation)
    name, colon, password = arg.partition(":")
    if invocation["no-password"]:
        name, password = arg, ""
    elif invocation["new-user-password"]:
        name, password = arg, invocation["new-user-password"]
    elif not colon:
        password = _read_new_password(invocation, name)
    elif not name:
        raise CommandError("empty user name is not allowed", EXIT_BAD_ARGS)
    request = pb.AuthUserAddRequest(
        name=name,
        password=password,
        options=authpb.UserAddOptions(no_password=invocation["no-password"]),
    )
    return send_and_print(invocation, USER_ADD, request, f"User {format_name(name)} created\n")


def _read_new_password(invocation: Invocation, name: str) -> str:
    if not invocation["interactive"]:
        # As in etcdctl, the password is the first word of the line.
        words = read_password_line().split()
        return words[0] if words else ""
    password = prompt_password(f"Password of {format_name(name)}: ")
    if not password:
        raise CommandError("empty password", EXIT_BAD_ARGS)
    if (
        prompt_password(f"Type password of {format_name(name)} again for confirmation: ")
        != password
    ):
        raise CommandError("given passwords are different", EXIT_BAD_ARGS)
    return password


def run_user_passwd(invocation: Invocation) -> int:
    [name] = require_args(
        invocation, 1, 1, "user passwd command requires user name as its argument"
    )
    check_output_format(invocation)
    request = pb.AuthUserChangePasswordRequest(
        name=name, password=_read_new_password(invocation, name)
    )
    return send_and_print(invocation, USER_PASSWORD, request, "Password updated\n")


def run_user_delete(invocation: Invocation) -> int:
    [name] = require_args(
        invocation, 1, 1, "user delete command requires user name as its argument"
    )
    return send_and_print(
        invocation,
        USER_DELETE,
        pb.AuthUserDeleteRequest(name=name),
        f"User {format_name(name)} deleted\n",
    )


def run_user_get(invocation: Invocation) -> int:
    [name] = require_args(invocation, 1, 1, "user get command requires user name as its argument")
    check_output_format(invocation, DEFAULT_FORMATS if invocation["detail"] else BASIC_FORMATS)
    connection = Connection(invocation)
    response = connection.request(USER_GET, pb.AuthUserGetRequest(name=name))
    if not invocation["detail"]:
        roles = "".join(f" {format_name(role)}" for role in response.roles)
        return print_response(
            invocation, response, lambda: f"User: {format_name(name)}\nRoles:{roles}\n"
        )
    write_stdout(f"User: {format_name(name)}\n")
    for role in response.roles:
        write_stdout("\n")
        _print_role(invocation, connection, role)
    return 0


def _print_role(invocation: Invocation, connection: Connection, role: str) -> None:
    from kvorum._cli.ctl.role_commands import format_role

    response = connection.request(ROLE_GET, pb.AuthRoleGetRequest(role=role))
    print_response(invocation, response, lambda: format_role(role, response))


def run_user_list(invocation: Invocation) -> int:
    require_args(invocation, 0, 0, "user list command requires no arguments")
    check_output_format(invocation, BASIC_FORMATS)
    response = Connection(invocation).request(USER_LIST, pb.AuthUserListRequest())
    return print_response(
        invocation, response, lambda: "".join(f"{format_name(name)}\n" for name in response.users)
    )


def run_user_grant_role(invocation: Invocation) -> int:
    text = "user grant command requires user name and role name as its argument"
    name, role = require_args(invocation, 2, 2, text)
    request = pb.AuthUserGrantRoleRequest(user=name, role=role)
    result = f"Role {format_name(role)} is granted to user {format_name(name)}\n"
    return send_and_print(invocation, USER_GRANT, request, result)


def run_user_revoke_role(invocation: Invocation) -> int:
    text = "user revoke-role requires user name and role name as its argument"
    name, role = require_args(invocation, 2, 2, text)
    request = pb.AuthUserRevokeRoleRequest(name=name, role=role)
    result = f"Role {format_name(role)} is revoked from user {format_name(name)}\n"
    return send_and_print(invocation, USER_REVOKE, request, result)
