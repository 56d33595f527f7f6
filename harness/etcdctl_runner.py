"""Runs etcdctl against a server, and masks the parts of the output that can differ between
servers."""

from __future__ import annotations

import re
import signal
import subprocess
import threading
from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path

from harness.grpc_client import STATUS, GrpcClient
from harness.member_process import MemberProcess
from harness.polling import wait_for
from kvorum._wire.pb import etcdserverpb as pb

COMMAND_TIMEOUT_SECONDS = 60.0


@dataclass(frozen=True, slots=True)
class EtcdctlCommand:
    """One etcdctl command line.

    - ``save``: a name for the first ID in the output, available as ``{name}`` in later commands.
    - ``during``: commands to run while this one is running.
    - ``ready_metric``: a metric (or ``revision``) that must increase before ``during`` starts.
    - ``lines``: the number of output lines after which the command is interrupted.
    - ``masks``: extra patterns to mask in this command's output.
    - ``unordered``: whether to ignore the order of lines and of comma-separated items.
    """

    args: tuple[str, ...]
    stdin: str | None = None
    save: str = ""
    during: tuple[EtcdctlCommand, ...] = ()
    ready_metric: str = ""
    lines: int = 0
    masks: tuple[str, ...] = ()
    unordered: bool = False


def ctl_command(*args: str, **options: object) -> EtcdctlCommand:
    return EtcdctlCommand(args, **options)


@dataclass(frozen=True, slots=True)
class CommandOutput:
    """The exit code and normalized output of a command."""

    code: int
    stdout: str
    stderr: str


# Timestamps, durations, Go pointers, Raft terms and column widths are masked in all output.
_DEFAULT_MASKS = [
    (r'"ts":("[^"]*"|[0-9.]+)', '"ts":"<time>"'),
    (r"0x?[0-9a-f]{8,12}/", "<pointer>/"),
    (r"etcd-endpoints://0xc[0-9a-f]+/", "etcd-endpoints://<pointer>/"),
    (r"\b\d+(\.\d+)?(ns|µs|ms|s)\b", "<duration>"),
    (r'"raft_?[tT]erm":\d+', '"raft_term":<n>'),
    (r'"RaftTerm" : \d+', '"RaftTerm" : <n>'),
    (r"-{3,}", "---"),
    (r" {2,}", " "),
]


@dataclass(slots=True)
class EtcdctlRunner:
    """Runs etcdctl against one server, and tracks the IDs that the server generates."""

    etcdctl: Path
    member: MemberProcess
    directory: Path
    saved_ids: dict[str, str] = field(default_factory=dict)
    _replacements: list[tuple[str, str]] = field(default_factory=list)

    def mask_server_ids(self) -> None:
        """Register the server's IDs and addresses, so that they are masked in the output."""
        with GrpcClient(self.member.endpoint) as client:
            header = client.call(STATUS).header
        self._mask_id("member", header.member_id)
        self._mask_id("cluster", header.cluster_id)
        self._replacements.append((self.member.endpoint, "<endpoint>"))
        self._replacements.append((f"127.0.0.1:{self.member.peer_port}", "<peer>"))

    def _mask_id(self, name: str, number: int) -> None:
        signed = number - (1 << 64) if number >> 63 else number
        for text in (str(number), str(signed), f"{number:016x}", f"{number:x}"):
            self._replacements.append((text, f"<{name}>"))

    def build_command(self, args: Sequence[str]) -> list[str]:
        expanded_args = [arg.format_map(_PlaceholderMap(self.saved_ids)) for arg in args]
        return [str(self.etcdctl), f"--endpoints={self.member.endpoint}", *expanded_args]

    def run_command(self, step: EtcdctlCommand) -> list[CommandOutput]:
        """Run a command, and run the commands in ``step.during`` while the first one is still
        running. Return the output of each command."""
        if not step.during and not step.lines:
            return [self._normalize_result(step, self._run_process(step))]
        return self._run_streaming_command(step)

    def _run_process(self, step: EtcdctlCommand) -> tuple[int, bytes, bytes]:
        result = subprocess.run(
            self.build_command(step.args),
            input=(step.stdin or "").encode(),
            capture_output=True,
            timeout=COMMAND_TIMEOUT_SECONDS,
            cwd=self.directory,
            check=False,
        )
        return result.returncode, result.stdout, result.stderr

    def _run_streaming_command(self, step: EtcdctlCommand) -> list[CommandOutput]:
        before = self._read_metric(step.ready_metric)
        process = BackgroundEtcdctl(self.build_command(step.args), step.stdin, self.directory)
        try:
            if step.ready_metric:
                wait_for(
                    lambda: self._read_metric(step.ready_metric) > before or process.has_exited,
                    f"increase in {step.ready_metric}",
                )
            other_outputs = [output for other in step.during for output in self.run_command(other)]
            process.wait_for_lines(step.lines)
        finally:
            result = process.interrupt()
        return [self._normalize_result(step, result), *other_outputs]

    def _read_metric(self, metric: str) -> float:
        """Read a counter that increases once the server has received the background command."""
        if not metric:
            return 0
        if metric == "revision":
            with GrpcClient(self.member.endpoint) as client:
                return float(client.call(STATUS).header.revision)
        _, body = self.member.http_get("/metrics")
        match = re.search(rf"^{metric}(?:{{[^}}]*}})? ([0-9.e+]+)$", body.decode(), re.MULTILINE)
        assert match is not None, f"no metric {metric}"
        return float(match[1])

    def _normalize_result(
        self, step: EtcdctlCommand, result: tuple[int, bytes, bytes]
    ) -> CommandOutput:
        code, stdout, stderr = result
        if step.save:
            self._save_first_id(step.save, stdout.decode())
        text = _decode_output(step.args, stdout)
        text = self.normalize_output(text, step.masks)
        return CommandOutput(
            code,
            "\n".join(sorted(re.split('[\n,"]', text))) if step.unordered else text,
            self.normalize_output(stderr.decode("utf-8", "backslashreplace"), step.masks),
        )

    def _save_first_id(self, name: str, text: str) -> None:
        """Save the first ID in the output, printed either in hex or as a JSON number."""
        match = re.search(r"\b([0-9a-f]{14,16})\b|\"ID\":(\d+)", text)
        assert match is not None, f"no id in {text!r}"
        self.saved_ids[name] = match[1] or f"{int(match[2]):x}"
        self._mask_id(name, int(self.saved_ids[name], 16))

    def normalize_output(self, text: str, masks: Sequence[str] = ()) -> str:
        for literal, label in self._replacements:
            text = text.replace(literal, label)
        for pattern in masks:
            text = re.sub(pattern, "<blind>", text, flags=re.MULTILINE)
        for pattern, label in _DEFAULT_MASKS:
            text = re.sub(pattern, label, text)
        return text


_RESPONSE_TYPES = {
    "put": pb.PutResponse,
    "get": pb.RangeResponse,
    "del": pb.DeleteRangeResponse,
    "txn": pb.TxnResponse,
    "member": pb.MemberListResponse,
}


def _decode_output(args: Sequence[str], stdout: bytes) -> str:
    """Decode the output. Protobuf is converted to text format, so that its IDs can be masked."""
    if "protobuf" in args and stdout:
        message = _RESPONSE_TYPES[args[0]].FromString(stdout)
        message.header.raft_term = 0
        return str(message)
    return stdout.decode("utf-8", "backslashreplace")


class _PlaceholderMap(dict[str, str]):
    """A mapping for ``format_map`` that leaves unknown placeholders unchanged."""

    def __missing__(self, key: str) -> str:
        return "{" + key + "}"


class BackgroundEtcdctl:
    """An etcdctl process that streams output until it is interrupted."""

    def __init__(self, command: list[str], stdin: str | None, directory: Path) -> None:
        self._output_changed = threading.Condition()
        self._stdout = bytearray()
        self._process = subprocess.Popen(
            command,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            cwd=directory,
        )
        self._reader = threading.Thread(target=self._read_stdout, daemon=True)
        self._reader.start()
        assert self._process.stdin is not None
        if stdin is not None:
            self._process.stdin.write(stdin.encode())
            self._process.stdin.flush()

    @property
    def has_exited(self) -> bool:
        return self._process.poll() is not None

    def _read_stdout(self) -> None:
        assert self._process.stdout is not None
        while data := self._process.stdout.read1():
            with self._output_changed:
                self._stdout += data
                self._output_changed.notify_all()
        with self._output_changed:
            self._output_changed.notify_all()

    def wait_for_lines(self, count: int) -> None:
        with self._output_changed:
            enough = self._output_changed.wait_for(
                lambda: self._stdout.count(b"\n") >= count or self.has_exited,
                COMMAND_TIMEOUT_SECONDS,
            )
        assert enough, f"only {self._stdout!r} instead of {count} lines"

    def interrupt(self) -> tuple[int, bytes, bytes]:
        if not self.has_exited:
            self._process.send_signal(signal.SIGINT)
        assert self._process.stdin is not None
        assert self._process.stderr is not None
        # Keep stdin open until the process exits, because some commands treat EOF as an error.
        code = self._process.wait(COMMAND_TIMEOUT_SECONDS)
        stderr = self._process.stderr.read()
        self._process.stdin.close()
        self._reader.join(COMMAND_TIMEOUT_SECONDS)
        return code, bytes(self._stdout), stderr
