"""Which settings of a connection the broker refuses.

Like Redis's transport, it ignores options that mean nothing to it, such as ``visibility_timeout``.
It refuses those whose absence would change where, how safely or in which order tasks are sent.
"""

from __future__ import annotations

from typing import Any, Final

from kvorum.integrations.stores import hide_password, is_kvorum_url

TTL_OPTION: Final = "kvorum_ttl"
"""The transport option in which a worker passes its setting to its connections."""

_PRIORITY_ADVICE: Final = (
    "remove it, and reverse the priorities of your tasks, because higher numbers come first"
)
_REFUSED_OPTIONS: Final = {
    "priority_steps": _PRIORITY_ADVICE,
    "sep": _PRIORITY_ADVICE,
    "queue_order_strategy": _PRIORITY_ADVICE,
    "global_keyprefix": "put the prefix into broker_url, as in kvorum://HOST:PORT/PREFIX/",
    "deadletter_queue": "remove it, because sending a message without a route raises an error",
}
_HARMLESS_VALUES: Final = (None, "", "round_robin")


def describe_refusal(what: str, advice: str = "remove it") -> str:
    return f"Kvorum's broker does not support {what}: {advice}"


def find_connection_problem(connection: Any) -> str | None:
    """Return why a kombu connection cannot work as its settings say, or None if it can."""
    if len(connection.alt) > 1:
        return describe_refusal(
            "a list of URLs in broker_url", "list the hosts in one, as in kvorum://a:2379,b:2379/"
        )
    if not is_kvorum_url(connection.hostname):
        return (
            "broker_transport selects Kvorum, so broker_url must start with kvorum:// or"
            f" kvorums://, but it is {hide_password(connection.hostname or 'not set')}: for a"
            " directory, write kvorum:///var/lib/shop"
        )
    if connection.ssl:
        return describe_refusal("broker_use_ssl", "write kvorums://HOST:PORT/?cacert=FILE instead")
    if connection.userid or connection.password:
        return describe_refusal(
            "broker_user and broker_password", "write kvorum://USER:PASSWORD@HOST:PORT/ instead"
        )
    if connection.port or connection.virtual_host not in (None, "", "/"):
        return describe_refusal(
            "broker_port and broker_vhost", "write kvorum://HOST:PORT/PREFIX/ instead"
        )
    if connection.login_method:
        return describe_refusal("broker_login_method")
    for name, advice in _REFUSED_OPTIONS.items():
        if connection.transport_options.get(name) not in _HARMLESS_VALUES:
            return describe_refusal(f"{name} in broker_transport_options", advice)
    return None
