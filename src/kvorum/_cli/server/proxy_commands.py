"""``kvorum gateway start`` and ``kvorum grpc-proxy start``, with etcd's flags."""

from __future__ import annotations

import asyncio
import os
import socket
from collections.abc import Awaitable
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any, Final

import uvloop
from cryptography import x509

from kvorum._cli.framework import runner
from kvorum._cli.framework.argparser import (
    BOOL,
    DURATION,
    INT,
    STRING,
    STRINGS,
    UINT,
    Command,
    Flag,
)
from kvorum._cli.framework.argparser import Invocation as Flags
from kvorum._cli.framework.errors import CommandError
from kvorum._common import log
from kvorum._common.error_hooks import on_loop_exception
from kvorum._common.password_files import read_password_file
from kvorum._hosting.daemon import process_setup
from kvorum._member.api.client_limits import build_connection_limits
from kvorum._member.api.listeners import BoundSockets, ListenerGroup
from kvorum._member.api.tls import TlsManager, reload_credentials_on_change
from kvorum._member.bootstrap.dns_resolver import DnsResolver, SrvRecord, discover_client_urls
from kvorum._member.config import ServerConfig
from kvorum._member.config.tls_validation import check_tls_settings
from kvorum._member.config.validation import check_largest_request_fits_budget
from kvorum._member.peer.http_client import HttpClient
from kvorum._member.server.errors import StartError
from kvorum._operations.proxy.grpc_service import TIME_SLICE_SECONDS, GrpcProxy, ProxyOptions
from kvorum._operations.proxy.http_endpoints import create_http_handler
from kvorum._operations.proxy.tcp_gateway import TcpGateway
from kvorum._operations.proxy.upstream import UpstreamClient
from kvorum._wire.http2.client.channel import Channel
from kvorum._wire.http2.core.limits import Limits
from kvorum._wire.http2.server import GrpcServer
from kvorum._wire.http2.server.memory_budget import MemoryBudget
from kvorum._wire.net.async_lookup import wait_for_any_host
from kvorum._wire.net.dialer import Dialer
from kvorum._wire.net.lookup import resolve_host
from kvorum._wire.net.tls.config import TlsConfig
from kvorum._wire.net.tls_credentials import TlsCredentials
from kvorum._wire.net.urls import URL, parse_url, parse_urls
from kvorum.client.settings import CONNECT_TIMEOUT_SECONDS, parse_endpoint

_COMMON_FLAGS: Final = (
    Flag("listen-addr", STRING, "host and port to listen on", "127.0.0.1:23790"),
    Flag("endpoints", STRINGS, "addresses of the members", ["127.0.0.1:2379"]),
    Flag("discovery-srv", STRING, "domain whose SRV records list the members"),
    Flag("discovery-srv-name", STRING, "suffix of the service name in those records"),
    Flag("insecure-discovery", BOOL, "also use listed members that TLS cannot verify"),
)
_GATEWAY_FLAGS: Final = (
    Flag("retry-delay", DURATION, "how long to avoid a member that did not respond", 60.0),
    Flag("trusted-ca-file", STRING, "CA that verifies the members listed in SRV records"),
)
_PROXY_FLAGS: Final = (
    Flag("advertise-client-url", STRING, "address in member lists", "127.0.0.1:23790"),
    Flag("resolver-prefix", STRING, "prefix of the keys in which all proxies register"),
    Flag("resolver-ttl", INT, "seconds until the registration of a stopped proxy expires"),
    Flag("resolver-user", STRING, "user that registers this proxy, if the cluster has users"),
    Flag("resolver-password-file", STRING, "file with the password of --resolver-user"),
    Flag("namespace", STRING, "prefix to add to all keys"),
    Flag("endpoints-auto-sync-interval", DURATION, "how often to ask for the members' addresses"),
    Flag("metrics-addr", STRING, "additional URL for /metrics and /health"),
    Flag("cacert", STRING, "CA that verifies the members"),
    Flag("cert", STRING, "certificate for connections to members, without a common name"),
    Flag("key", STRING, "key of --cert"),
    Flag("insecure-skip-tls-verify", BOOL, "do not verify the members; only for tests"),
    Flag("cert-file", STRING, "certificate to present to clients"),
    Flag("key-file", STRING, "key of --cert-file"),
    Flag("trusted-ca-file", STRING, "require client certificates that this CA has signed"),
    Flag("client-crl-file", STRING, "revoked client certificates; needs --trusted-ca-file"),
    Flag("auto-tls", BOOL, "generate a certificate to present to clients"),
    Flag("self-signed-cert-validity", UINT, "years for which that certificate is valid", 1),
    Flag("data-dir", STRING, "directory for that certificate", "default.proxy"),
    Flag("listen-cipher-suites", STRINGS, "TLS 1.2 cipher suites for clients"),
    Flag("tls-min-version", STRING, "lowest TLS version for clients", "TLS1.2"),
    Flag("tls-max-version", STRING, "highest TLS version for clients"),
    Flag("max-send-bytes", INT, "largest request to send to a member", 1572864),
    Flag("max-recv-bytes", INT, "largest response to accept from a member", 2**31 - 1),
    Flag("memory-budget-bytes", INT, "memory for calls and watches in progress; 0 for 256 MiB"),
    Flag("max-concurrent-streams", UINT, "most calls at once per client connection", 2**32 - 1),
    Flag("dial-keepalive-time", DURATION, "how often to ping a silent member; 0 for never"),
    Flag("dial-keepalive-timeout", DURATION, "how long to wait for the member's reply", 20.0),
    Flag("permit-without-stream", BOOL, "also ping members while no call is running"),
    Flag("grpc-keepalive-interval", DURATION, "how often to ping a silent client", 7200.0),
    Flag("grpc-keepalive-timeout", DURATION, "how long to wait for the client's reply", 20.0),
    Flag("grpc-keepalive-min-time", DURATION, "shortest time between a client's pings", 5.0),
    Flag("experimental-serializable-ordering", BOOL, "never let reads go back to older revisions"),
    Flag("experimental-enable-grpc-logging", BOOL, "log every call"),
    Flag("experimental-leasing-prefix", STRING, "not supported"),
    Flag("enable-pprof", BOOL, "serve profiles at /debug/pprof/"),
    Flag("debug", BOOL, "log at the debug level"),
)
_COMMAND_GROUPS: Final = (
    ("gateway", "Forward TCP connections to the members of a cluster", "gateway", _GATEWAY_FLAGS),
    ("grpc-proxy", "Serve a cluster's gRPC API, and merge requests", "grpc_proxy", _PROXY_FLAGS),
)
_MIN_PING_SECONDS: Final = 10.0
"""The minimum ping interval of gRPC, and therefore of etcd's proxy, regardless of the flag."""
_SERVER_CONFIG_FLAGS: Final = """cert-file key-file trusted-ca-file auto-tls
self-signed-cert-validity data-dir tls-min-version tls-max-version max-concurrent-streams
grpc-keepalive-interval grpc-keepalive-timeout grpc-keepalive-min-time memory-budget-bytes"""

lg = log.get_logger()


def main(args: list[str]) -> int:
    """Run one of the commands until a signal stops it. Return the exit code if it cannot start."""
    return runner.main(build_root_command(), args, run=_run_command)


def build_root_command() -> Command:
    groups = (
        Command(name, summary, commands=[Command("start", summary, run, *_COMMON_FLAGS, *flags)])
        for name, summary, run, flags in _COMMAND_GROUPS
    )
    return Command("kvorum", "", commands=groups)


def _run_command(flags: Flags) -> int:
    if flags.args:
        raise CommandError(f'unexpected argument "{flags.args[0]}": separate endpoints with commas')
    log.configure_logging(level="debug" if flags.explicit_flags.get("debug") else "info")
    process_setup.configure_signals()
    process_setup.prepare_process()
    try:
        uvloop.run(run_gateway(flags) if flags.command.run == "gateway" else run_grpc_proxy(flags))
    except (OSError, ValueError, StartError) as error:
        raise CommandError(str(error)) from None
    return 0


async def _serve_until_signal(message: str, *tasks: Awaitable[None], **fields: Any) -> None:
    """Announce that the program is ready, and run the ``tasks`` until a signal arrives."""
    loop = asyncio.get_running_loop()
    loop.set_exception_handler(on_loop_exception)
    for (
        signum
    ) in process_setup.STOP_SIGNALS:  # there is nothing to save, but process 1 needs a handler
        loop.add_signal_handler(
            signum, lambda signum: os._exit(process_setup.exit_by_signal(signum)), signum
        )
    lg.info(message, **fields)
    process_setup.notify_init_daemon()
    await asyncio.gather(asyncio.Event().wait(), *tasks)


async def run_gateway(flags: Flags) -> None:
    members = await _discover_members(flags, flags["trusted-ca-file"], secure=False)
    if any(url.is_unix for url in members):
        raise CommandError("the gateway forwards only to TCP addresses, not to unix sockets")
    [(url, sockets)] = _bind_listener(_parse_listen_url(flags, secure=False), members)
    forward = TcpGateway(list(members.values()), flags["retry-delay"]).forward_connection
    for sock in sockets:
        await asyncio.start_server(forward, sock=sock, backlog=1024)
    endpoints = [member.address for member in members.values()]
    await _serve_until_signal(
        "ready to proxy client requests", endpoints=endpoints, address=url.netloc
    )


async def run_grpc_proxy(flags: Flags) -> None:
    config, credentials = _build_server_config(flags), _build_upstream_credentials(flags)
    members = await _discover_members(flags, flags["cacert"], secure=credentials is not None)
    ping_interval = flags["dial-keepalive-time"]
    limits = Limits(
        max_receive_message=flags["max-recv-bytes"] if flags["max-recv-bytes"] > 0 else 2**31 - 1,
        # The kernel accepts connections for a member that hangs.
        handshake_timeout=CONNECT_TIMEOUT_SECONDS,
        keepalive_interval=max(ping_interval, _MIN_PING_SECONDS) if ping_interval > 0 else 0,
        keepalive_timeout=flags["dial-keepalive-timeout"],
        permit_without_stream=flags["permit-without-stream"],
    )
    connect = partial(
        Channel, credentials=credentials, limits=limits, connect_timeout=CONNECT_TIMEOUT_SECONDS
    )
    upstream = UpstreamClient(list(members), connect, flags["max-send-bytes"])
    options = ProxyOptions(*(flags[name.replace("_", "-")] for name in ProxyOptions._fields))
    proxy = GrpcProxy(upstream, options, _read_resolver_password(flags), config.memory_budget)
    budget = MemoryBudget(config.memory_budget)
    make_http_handler = partial(create_http_handler, proxy, HttpClient(Dialer(credentials)), budget)
    listeners = ListenerGroup(reuse_port=False)
    serve = partial(listeners.serve, acceptor=TlsManager(config).client_acceptor)
    bound = _bind_listener(config.listen_client_urls[0], members)
    server_limits = build_connection_limits(config).with_overrides(
        time_slice_seconds=TIME_SLICE_SECONDS
    )
    make_server = partial(GrpcServer, limits=server_limits, budget=budget)
    await serve(bound, make_server(proxy.methods, make_http_handler(pprof=flags["enable-pprof"])))
    await serve(
        listeners.bind(config.listen_metrics_urls), make_server({}, make_http_handler(pprof=False))
    )
    tasks = [reload_credentials_on_change([credentials])] if credentials else []
    if flags["resolver-prefix"]:
        tasks.append(proxy.resolver.keep_registered(flags["resolver-ttl"]))
    if flags["endpoints-auto-sync-interval"] > 0:
        tasks.append(
            upstream.auto_sync_endpoints(
                flags["endpoints-auto-sync-interval"], partial(_is_own_address, bound)
            )
        )
    await _serve_until_signal("started gRPC proxy", *tasks, address=bound[0][0].netloc)


def _build_server_config(flags: Flags) -> ServerConfig:
    """Check the flags, and return those that concern clients as the settings of a member."""
    if flags["experimental-leasing-prefix"]:
        raise CommandError(
            "--experimental-leasing-prefix is not supported: Kvorum has no leasing cache"
        )
    if bool(flags["resolver-prefix"]) != (flags["resolver-ttl"] > 0):
        raise CommandError("set both --resolver-prefix and a positive --resolver-ttl, or neither")
    if flags["resolver-prefix"] and not flags["advertise-client-url"]:
        raise CommandError("--resolver-prefix needs an --advertise-client-url to register")
    if flags["client-crl-file"] and not flags["trusted-ca-file"]:
        raise CommandError(
            "--client-crl-file needs --trusted-ca-file, or clients show no certificate"
        )
    secure = any(flags[name] for name in ("cert-file", "key-file", "trusted-ca-file", "auto-tls"))
    config = ServerConfig(
        **{name.replace("-", "_"): flags[name] for name in _SERVER_CONFIG_FLAGS.split()},
        listen_client_urls=(_parse_listen_url(flags, secure=secure),),
        listen_metrics_urls=parse_urls(flags["metrics-addr"]) if flags["metrics-addr"] else (),
        client_crl_file=flags["client-crl-file"],
        cipher_suites=tuple(flags["listen-cipher-suites"]),
        max_request_bytes=max(7 << 19, flags["max-send-bytes"]),  # gRPC's limit of 4 MiB
    )
    check_tls_settings(config)
    check_largest_request_fits_budget(config)
    return config


def _read_resolver_password(flags: Flags) -> str:
    user, file = flags["resolver-user"], flags["resolver-password-file"]
    if bool(user) != bool(file):
        raise CommandError("set both --resolver-user and --resolver-password-file, or neither")
    if user and not flags["resolver-prefix"]:
        raise CommandError("--resolver-user needs a --resolver-prefix")
    password, *others = read_password_file(file) if file else [""]
    if others:
        raise CommandError(f"--resolver-password-file: {file} has more than one password")
    return password


def _build_upstream_credentials(flags: Flags) -> TlsCredentials | None:
    verify = not flags["insecure-skip-tls-verify"]
    if bool(flags["cert"]) != bool(flags["key"]):
        raise CommandError("set both --cert and --key, or neither")
    if verify and not (flags["cacert"] or flags["cert"]):
        return None
    rules = TlsConfig(flags["cert"], flags["key"], flags["cacert"], verify_peer=verify)
    credentials = TlsCredentials(rules)
    if flags["cert"]:
        # Members treat a common name as a user, so all clients would get that user's permissions.
        subject = x509.load_pem_x509_certificate(Path(flags["cert"]).read_bytes()).subject
        for name in subject.get_attributes_for_oid(x509.NameOID.COMMON_NAME):
            raise CommandError(f"cert has non empty Common Name ({name.value!s}): {flags['cert']}")
    return credentials


async def _discover_members(flags: Flags, ca_file: str, *, secure: bool) -> dict[URL, SrvRecord]:
    """Return the members in the SRV records, or else those in ``--endpoints``."""
    domain, insecure, members = flags["discovery-srv"], flags["insecure-discovery"], {}
    if domain:
        suffix = flags["discovery-srv-name"]
        members = await discover_client_urls(DnsResolver(), domain, suffix, allow_insecure=insecure)
    # Anybody may have forged the records, so each member has to prove that it is in the domain.
    for url in [] if insecure else list(members):
        tls = TlsCredentials(TlsConfig(ca_file=ca_file)).context
        await wait_for_any_host([url.host])  # a member that fails here is never used
        try:
            async with asyncio.timeout(CONNECT_TIMEOUT_SECONDS):
                sock = await Dialer().open_socket(url.host, url.port)
                _, writer = await asyncio.open_connection(
                    sock=sock, ssl=tls, server_hostname=domain
                )
            writer.close()
        except OSError as error:
            lg.warn("failed to validate discovered endpoint", endpoint=str(url), error=error)
            del members[url]
    urls = [parse_endpoint(text, secure=secure) for text in flags["endpoints"] if text]
    if not (members or urls):
        raise CommandError("no endpoints found")
    return members or {url: SrvRecord(url.host, url.port) for url in urls}


def _parse_listen_url(flags: Flags, *, secure: bool) -> URL:
    any_host = "0.0.0.0" if flags["listen-addr"].startswith(":") else ""
    return parse_url(f"{'https' if secure else 'http'}://{any_host}{flags['listen-addr']}")


def _bind_listener(url: URL, members: dict[URL, SrvRecord]) -> BoundSockets:
    """Bind the address. Fail if a member has it too, which would be a loop (CVE-2020-15114)."""
    bound = ListenerGroup(reuse_port=False).bind([url])
    for member in filter(partial(_is_own_address, bound), members):
        raise CommandError(f"the endpoint {member.netloc} is the same as --listen-addr")
    return bound


def _is_own_address(bound: BoundSockets, url: URL) -> bool:
    [(listen_url, sockets)], wildcards = bound, {"0.0.0.0", "::"}
    hosts = {sock.getsockname()[0] for sock in sockets}
    with suppress(OSError):  # the name of a member that is down may not resolve
        addresses = resolve_host(url.host, 0, timeout=None) if url.port == listen_url.port else []
        for family, (host, *_) in addresses:
            with socket.socket(family) as probe, suppress(OSError):
                probe.bind((host, 0))  # succeeds for addresses of this machine
                if host in hosts or (hosts | {host}) & wildcards:
                    return True
    return False
