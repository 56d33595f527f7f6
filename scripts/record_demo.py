"""``make recording``: record a terminal session that migrates from etcd to Kvorum and back.

A shell runs `DEMO_COMMANDS` one at a time. The output and timing are real, and only the typing is
simulated. tests/e2e/docs repeats the recording to check that the README's session is reproducible.

The results are an asciinema file (docs.asciinema.org/manual/asciicast/v2) and an animated SVG.
"""

from __future__ import annotations

import argparse
import json
import os
import pty
import re
import select
import sys
import tempfile
import termios
import time
from collections.abc import Iterable
from html import escape
from pathlib import Path
from typing import Any, Final, NamedTuple

ROOT: Final = Path(__file__).parents[1]
RECORDING_NAME: Final = "there-and-back"

CONFIG_TEMPLATE: Final = """\
name: n{number}
data-dir: n{number}
listen-client-urls: http://{network}{number}:2379
advertise-client-urls: http://{network}{number}:2379
listen-peer-urls: http://{network}{number}:2380
initial-advertise-peer-urls: http://{network}{number}:2380
initial-cluster: n1=http://{network}1:2380,n2=http://{network}2:2380,n3=http://{network}3:2380
log-outputs: [n{number}.log]
"""

CLIENT_SCRIPT: Final = """\
from time import monotonic
from kvorum import Client

times = []
with Client(timeout=30) as db:
    while not db.get("stop"):
        started = monotonic()
        db.put(f"puts/{len(times)}", "value", retry=True)
        times.append(monotonic() - started)
    print(f"{len(times):,} puts, none failed, {db.count(prefix='puts/'):,} keys stored")
    print(f"The slowest put took {max(times):.1f} s")
"""
LOOP_HEADER: Final = '    while not db.get("stop"):\n'

SWITCH_TO_KVORUM: Final = """\
kill %?n{0}; wait %?n{0}
kvorum --config-file n{0}.yaml &
kvorumctl endpoint health --wait 1m
"""
SWITCH_TO_ETCD: Final = """\
kill %?n{0}; wait %?n{0}
kvorumutl migrate --data-dir n{0} --to-etcd
etcd --config-file n{0}.yaml &
kvorumctl endpoint health --wait 1m
"""
DEMO_COMMANDS: Final = f"""\
# Start a three-member etcd cluster
export ETCDCTL_ENDPOINTS=NETWORK1:2379,NETWORK2:2379,NETWORK3:2379
cat n1.yaml
etcd --config-file n1.yaml &
etcd --config-file n2.yaml &
etcd --config-file n3.yaml &
kvorumctl endpoint health --wait 1m
# This script writes keys continuously, and exits if a put fails
cat puts.py
python puts.py &
# Switch to Kvorum one member at a time, with the same config and data
{"".join(map(SWITCH_TO_KVORUM.format, (1, 2, 3)))}jobs
# Switch back to etcd
{"".join(map(SWITCH_TO_ETCD.format, (1, 2, 3)))}jobs
kvorumctl put stop yes
wait %?puts.py
"""

COLUMNS: Final = 100
ROWS: Final = 28
KEYSTROKE_SECONDS: Final = 0.03
"""The delay between simulated keystrokes."""
COMMAND_DELAY_SECONDS: Final = 1.0
"""The delay before the next command is typed."""
OUTPUT_TIMEOUT_SECONDS: Final = 90.0
"""The recording is aborted if a command produces no output for this long."""
ALLOWED_EXIT_CODES: Final = ("0", "143", "137")
"""The exit codes for success, SIGTERM and SIGKILL."""
PROMPT: Final = "\x1b]133;D;$?\a"
"""An invisible escape sequence that marks the end of a command and carries its exit code."""
PROMPT_PATTERN: Final = re.compile("\x1b]133;D;([0-9]+)\a")


class AsciicastEvent(NamedTuple):
    """One line of an asciinema file."""

    seconds: float
    kind: str
    """The event type: "o" for output, "i" for input, "m" for a chapter marker."""
    text: str


class ShellRecorder:
    """Runs a shell in a pseudo-terminal and records its input and output."""

    def __init__(self, directory: str, environment: dict[str, str]) -> None:
        self.events: list[AsciicastEvent] = []
        self._clock = 0.0
        self._buffer = ""
        """Output that has been read but not yet recorded."""
        self._last_read_at = time.monotonic()
        pid, self._pty_fd = pty.fork()
        if not pid:
            os.chdir(directory)
            _configure_terminal()
            shell = ["bash", "--noprofile", "--norc", "--noediting", "-i"]
            os.execvpe("bash", shell, environment | {"PS1": PROMPT, "HISTFILE": ""})
        self._wait_for_prompt()
        self.events.clear()  # discard bash's startup output

    def run_command(self, command: str) -> None:
        """Type a command and wait for it to finish. Abort the recording if it fails."""
        self._clock += COMMAND_DELAY_SECONDS
        if command.startswith("#"):
            self._record_event("m", command.removeprefix("# "))
        self._record_event("o", "$ ")
        for char in command:
            self._clock += KEYSTROKE_SECONDS
            self._record_event("o", char)
        self._record_event("i", f"{command}\n")
        self._record_event("o", "\r\n")
        self._last_read_at = time.monotonic()
        os.write(self._pty_fd, f"{command}\n".encode())
        code = self._wait_for_prompt()
        if code not in ALLOWED_EXIT_CODES:
            sys.exit(f"{command!r} exited with {code}:\n{self.get_output()}")

    def get_output(self) -> str:
        return "".join(event.text for event in self.events if event.kind == "o")

    def close(self) -> None:
        """Close the terminal, which sends SIGHUP to the shell and its jobs."""
        os.close(self._pty_fd)
        os.wait()

    def _wait_for_prompt(self) -> str:
        """Record output until the next prompt, and return the command's exit code."""
        while True:
            if match := PROMPT_PATTERN.search(self._buffer):
                self._record_event("o", self._buffer[: match.start()])
                self._buffer = self._buffer[match.end() :]  # keep any output from background jobs
                return match[1]
            text, escape_key, rest = self._buffer.rpartition("\x1b")  # may be a partial prompt
            self._record_event("o", text if escape_key else rest)
            self._buffer = escape_key + rest if escape_key else ""
            if not select.select([self._pty_fd], [], [], OUTPUT_TIMEOUT_SECONDS)[0]:
                sys.exit(f"no output for {OUTPUT_TIMEOUT_SECONDS:g} s:\n{self.get_output()}")
            self._buffer += os.read(self._pty_fd, 1 << 16).decode(errors="replace")
            now = time.monotonic()
            self._clock += now - self._last_read_at
            self._last_read_at = now

    def _record_event(self, kind: str, text: str) -> None:
        if text:
            self.events.append(AsciicastEvent(round(self._clock, 3), kind, text))


def _configure_terminal() -> None:
    """Set the terminal size and disable echo, because `ShellRecorder` simulates the typing."""
    termios.tcsetwinsize(0, (ROWS, COLUMNS))
    attributes = termios.tcgetattr(0)
    attributes[3] &= ~termios.ECHO
    termios.tcsetattr(0, termios.TCSANOW, attributes)


def record_session(etcd: Path, network: str, put_delay: float) -> list[AsciicastEvent]:
    """Run and record the demo. ``network`` is the prefix of the members' IP addresses, and
    ``put_delay`` is the delay between puts, in seconds."""
    paths = (str(etcd.parent), str(Path(sys.executable).parent), os.environ["PATH"])
    inherited = {
        name: os.environ[name] for name in ("KVORUM_NO_EXTENSIONS", "HOME") if name in os.environ
    }
    environment = inherited | {"PATH": os.pathsep.join(paths), "TERM": "xterm-256color"}
    with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as directory:
        for number in (1, 2, 3):
            settings = CONFIG_TEMPLATE.format(number=number, network=network)
            Path(directory, f"n{number}.yaml").write_text(settings)
        Path(directory, "puts.py").write_text(CLIENT_SCRIPT)
        if put_delay:
            script = CLIENT_SCRIPT.replace(
                LOOP_HEADER, f"{LOOP_HEADER}        time.sleep({put_delay})\n"
            )
            Path(directory, "puts.py").write_text(f"import time\n{script}")
        session = ShellRecorder(directory, environment)
        try:
            for command in DEMO_COMMANDS.replace("NETWORK", network).splitlines():
                session.run_command(command)
            events = list(session.events)
            session.run_command("kill -9 $(jobs -p); wait")
        finally:
            session.close()
    return events


def format_asciicast(events: Iterable[AsciicastEvent]) -> str:
    """Format the events as an asciinema file."""
    header = {
        "version": 2,
        "width": COLUMNS,
        "height": ROWS,
        "title": "From etcd to Kvorum and back",
    }
    return "".join(f"{json.dumps(line)}\n" for line in (header, *events))


def parse_asciicast(text: str) -> list[AsciicastEvent]:
    """Parse the events of an asciinema file."""
    return [AsciicastEvent(*json.loads(line)) for line in text.splitlines()[1:]]


# --- SVG output ----------------------------------------------------------------------------------

CHAR_WIDTH_PX: Final = 7.8
LINE_HEIGHT_PX: Final = 17
MARGIN_PX: Final = 12
FINAL_FRAME_SECONDS: Final = 6.0
"""How long the final frame is shown before the animation restarts."""

SVG_TEMPLATE: Final = """\
<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {width:g} {height:g}" font-size="13" \
font-family="ui-monospace,SFMono-Regular,Menlo,Consolas,monospace">
<title>From etcd to Kvorum and back</title>
<style>
text{{fill:#c9d1d9;white-space:pre}}.c{{fill:#fff;font-weight:bold}}.n{{fill:#7ee787}}
.p{{transform:translateY({end}px);animation:p {seconds:.1f}s step-end infinite}}
.u{{transform:translateY({rows}px);animation:u {seconds:.1f}s step-end infinite}}
@keyframes p{{{page}}}
@keyframes u{{{unseen}}}
</style>
<rect width="100%" height="100%" rx="8" fill="#0d1117"/>
<svg x="{margin}" y="{margin}" width="{inner:g}" height="{rows}"><g class="p">
{lines}
</g><rect class="u" width="100%" height="100%" fill="#0d1117"/></svg>
</svg>
"""


def render_animated_svg(events: Iterable[AsciicastEvent]) -> str:
    """Render the session as an SVG that reveals the lines one by one, and scrolls when the screen
    is full. Viewers that do not support animation show the final frame."""
    lines = _split_output_lines(events)
    seconds = lines[-1].seconds + FINAL_FRAME_SECONDS
    line_counts = {100 * line.seconds / seconds: number for number, line in enumerate(lines, 1)}
    return SVG_TEMPLATE.format(
        width=COLUMNS * CHAR_WIDTH_PX + 2 * MARGIN_PX,
        height=ROWS * LINE_HEIGHT_PX + 2 * MARGIN_PX,
        inner=COLUMNS * CHAR_WIDTH_PX,
        rows=ROWS * LINE_HEIGHT_PX,
        margin=MARGIN_PX,
        end=(ROWS - len(lines)) * LINE_HEIGHT_PX,
        seconds=seconds,
        page=_format_css_keyframes(
            {percent: ROWS - number for percent, number in line_counts.items() if number > ROWS}
        ),
        unseen=_format_css_keyframes(
            {percent: min(number, ROWS) for percent, number in line_counts.items()}
        ),
        lines="\n".join(
            f'<text{_format_css_class(text)} y="{number * LINE_HEIGHT_PX - 4}">'
            f"{escape(text, quote=False)}</text>"
            for number, (_, _, text) in enumerate(lines, 1)
            if text
        ),
    )


def _format_css_keyframes(offsets: dict[float, int]) -> str:
    """Format CSS keyframes. ``offsets`` maps each point in the animation, as a percentage of its
    duration, to a vertical offset measured in lines."""
    keyframes, last = ["0%{transform:none}"], 0
    for percent, offset in offsets.items():
        if offset != last:
            keyframes.append(f"{percent:.1f}%{{transform:translateY({offset * LINE_HEIGHT_PX}px)}}")
            last = offset
    return "".join(keyframes)


def _split_output_lines(events: Iterable[AsciicastEvent]) -> list[AsciicastEvent]:
    """Split the output into screen lines. Each line is stamped with the time at which it was
    completed."""
    lines, partial = [], ""
    for event in events:
        if event.kind == "o":
            *complete, partial = (partial + event.text.replace("\r", "")).split("\n")
            for line in complete:
                for start in range(0, max(len(line), 1), COLUMNS):
                    lines.append(event._replace(text=line[start : start + COLUMNS]))
    return lines


def _format_css_class(text: str) -> str:
    """Return the class attribute that highlights a comment or a command."""
    kind = "n" if text.startswith("$ #") else "c" if text.startswith("$ ") else ""
    return f' class="{kind}"' if kind else ""


def main() -> None:
    doc: Any = __doc__
    parser = argparse.ArgumentParser(description=doc.partition("\n")[0])
    parser.add_argument("etcd", type=Path, help="the etcd binary, version 3.7 or later")
    parser.add_argument("--network", default="127.0.0.", help="IP address prefix")
    parser.add_argument("--put-delay", type=float, default=0, help="seconds between puts")
    parser.add_argument(
        "--output-dir", type=Path, default=ROOT / "docs/assets", help="output directory"
    )
    options = parser.parse_args()
    events = record_session(options.etcd, options.network, options.put_delay)
    (options.output_dir / f"{RECORDING_NAME}.cast").write_text(format_asciicast(events))
    (options.output_dir / f"{RECORDING_NAME}.svg").write_text(render_animated_svg(events))


if __name__ == "__main__":
    main()
