"""``make recording``: the way from etcd to Kvorum and back, as a recorded terminal session.

A shell is given the commands of `STORY`, each when the one before has ended. What they print, and
how long they take, is as it was; only the typing is made up. tests/e2e/docs records it anew each
time, so that the session in the README is one that anybody can have.

It becomes a file for asciinema (docs.asciinema.org/manual/asciicast/v2), and a picture that moves.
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
NAME: Final = "there-and-back"

SETTINGS: Final = """\
name: n{number}
data-dir: n{number}
listen-client-urls: http://{network}{number}:2379
advertise-client-urls: http://{network}{number}:2379
listen-peer-urls: http://{network}{number}:2380
initial-advertise-peer-urls: http://{network}{number}:2380
initial-cluster: n1=http://{network}1:2380,n2=http://{network}2:2380,n3=http://{network}3:2380
log-outputs: [n{number}.log]
"""

PROGRAM: Final = """\
from time import monotonic
from kvorum import Client

times = []
with Client(timeout=30) as db:
    while not db.get("enough"):
        begun = monotonic()
        db.put(f"puts/{len(times)}", "here", retry=True)
        times.append(monotonic() - begun)
    print(f"{len(times):,} puts, none failed, {db.count(prefix='puts/'):,} keys are there")
    print(f"The slowest put took {max(times):.1f} s")
"""
LOOP: Final = '    while not db.get("enough"):\n'

OVER: Final = """\
kill %?n{0}; wait %?n{0}
kvorum --config-file n{0}.yaml &
kvorumctl endpoint health --wait 1m
"""
BACK: Final = """\
kill %?n{0}; wait %?n{0}
kvorumutl migrate --data-dir n{0} --to-etcd
etcd --config-file n{0}.yaml &
kvorumctl endpoint health --wait 1m
"""
STORY: Final = f"""\
# Three members of etcd, with an address each
export ETCDCTL_ENDPOINTS=NETWORK1:2379,NETWORK2:2379,NETWORK3:2379
cat n1.yaml
etcd --config-file n1.yaml &
etcd --config-file n2.yaml &
etcd --config-file n3.yaml &
kvorumctl endpoint health --wait 1m
# A program puts one key after the other. If a put fails, it ends
cat puts.py
python puts.py &
# To Kvorum, one by one: the same settings, and the same data
{"".join(map(OVER.format, (1, 2, 3)))}jobs
# And back to etcd
{"".join(map(BACK.format, (1, 2, 3)))}jobs
kvorumctl put enough yes
wait %?puts.py
"""

COLUMNS: Final = 100
ROWS: Final = 28
KEY_SECONDS: Final = 0.03
"""Between two letters that are typed."""
LOOK_SECONDS: Final = 1.0
"""Before the next command is typed."""
MOST_SECONDS: Final = 90.0
"""For a command."""
FINE: Final = ("0", "143", "137")
"""Exit codes: of a program that ended well, and of those that were asked or made to end."""
PROMPT: Final = "\x1b]133;D;$?\a"
"""How terminals are told that a command has ended, and how. Nobody sees it."""
ENDED: Final = re.compile("\x1b]133;D;([0-9]+)\a")


class Event(NamedTuple):
    """A line of asciinema's file."""

    seconds: float
    kind: str
    """"o" for output, "i" for what was typed, "m" for the beginning of a chapter."""
    text: str


class Session:
    """A shell in a terminal, and what was seen there."""

    def __init__(self, folder: str, environment: dict[str, str]) -> None:
        self.events: list[Event] = []
        self._clock = 0.0
        self._held = ""
        """What was printed, and is not noted yet."""
        self._looked = time.monotonic()
        pid, self._line = pty.fork()
        if not pid:
            os.chdir(folder)
            _no_echo()
            shell = ["bash", "--noprofile", "--norc", "--noediting", "-i"]
            os.execvpe("bash", shell, environment | {"PS1": PROMPT, "HISTFILE": ""})
        self._wait()
        self.events.clear()  # what bash says of itself

    def say(self, command: str) -> None:
        """Type a command, and wait until it has ended. A failure ends the recording."""
        self._clock += LOOK_SECONDS
        if command.startswith("#"):
            self._note("m", command.removeprefix("# "))
        self._note("o", "$ ")
        for letter in command:
            self._clock += KEY_SECONDS
            self._note("o", letter)
        self._note("i", f"{command}\n")
        self._note("o", "\r\n")
        self._looked = time.monotonic()
        os.write(self._line, f"{command}\n".encode())
        code = self._wait()
        if code not in FINE:
            sys.exit(f"{command!r} has ended with {code}:\n{self.shown()}")

    def shown(self) -> str:
        return "".join(event.text for event in self.events if event.kind == "o")

    def close(self) -> None:
        """The shell and all that runs in it are told that their terminal has gone."""
        os.close(self._line)
        os.wait()

    def _wait(self) -> str:
        """Note what is printed until the shell asks for the next command. Returns the exit code."""
        while True:
            if ended := ENDED.search(self._held):
                self._note("o", self._held[: ended.start()])
                self._held = self._held[ended.end() :]  # of programs in the background
                return ended[1]
            text, escape_key, rest = self._held.rpartition("\x1b")  # perhaps the mark begins there
            self._note("o", text if escape_key else rest)
            self._held = escape_key + rest if escape_key else ""
            if not select.select([self._line], [], [], MOST_SECONDS)[0]:
                sys.exit(f"nothing has come for {MOST_SECONDS:g} s:\n{self.shown()}")
            self._held += os.read(self._line, 1 << 16).decode(errors="replace")
            now = time.monotonic()
            self._clock += now - self._looked
            self._looked = now

    def _note(self, kind: str, text: str) -> None:
        if text:
            self.events.append(Event(round(self._clock, 3), kind, text))


def _no_echo() -> None:
    """In the terminal of this process: what is typed is noted by `Session.say`."""
    termios.tcsetwinsize(0, (ROWS, COLUMNS))
    state = termios.tcgetattr(0)
    state[3] &= ~termios.ECHO
    termios.tcsetattr(0, termios.TCSANOW, state)


def record(etcd: Path, network: str, rest: float) -> list[Event]:
    """Live through the story. ``network`` is what the members' addresses begin with, ``rest`` are
    the seconds between two puts."""
    paths = (str(etcd.parent), str(Path(sys.executable).parent), os.environ["PATH"])
    kept = {name: os.environ[name] for name in ("KVORUM_PLAIN", "HOME") if name in os.environ}
    environment = kept | {"PATH": os.pathsep.join(paths), "TERM": "xterm-256color"}
    with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as folder:
        for number in (1, 2, 3):
            settings = SETTINGS.format(number=number, network=network)
            Path(folder, f"n{number}.yaml").write_text(settings)
        Path(folder, "puts.py").write_text(PROGRAM)
        if rest:
            program = PROGRAM.replace(LOOP, f"{LOOP}        time.sleep({rest})\n")
            Path(folder, "puts.py").write_text(f"import time\n{program}")
        session = Session(folder, environment)
        try:
            for command in STORY.replace("NETWORK", network).splitlines():
                session.say(command)
            seen = list(session.events)
            session.say("kill -9 $(jobs -p); wait")
        finally:
            session.close()
    return seen


def cast(events: Iterable[Event]) -> str:
    """The file for asciinema."""
    head = {"version": 2, "width": COLUMNS, "height": ROWS, "title": "From etcd to Kvorum and back"}
    return "".join(f"{json.dumps(line)}\n" for line in (head, *events))


def events_of(text: str) -> list[Event]:
    """Of such a file."""
    return [Event(*json.loads(line)) for line in text.splitlines()[1:]]


# --- the picture --------------------------------------------------------------------------------

LETTER: Final = 7.8
LINE: Final = 17
MARGIN: Final = 12
REST_SECONDS: Final = 6.0
"""How long the end is shown, before it begins anew."""

SVG: Final = """\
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


def picture(events: Iterable[Event]) -> str:
    """The session as an SVG: a page with all lines, of which the next ones are hidden, and which
    moves up when the screen is full. What shows no moving pictures shows its end."""
    lines = _lines(events)
    seconds = lines[-1].seconds + REST_SECONDS
    shown = {100 * line.seconds / seconds: number for number, line in enumerate(lines, 1)}
    return SVG.format(
        width=COLUMNS * LETTER + 2 * MARGIN,
        height=ROWS * LINE + 2 * MARGIN,
        inner=COLUMNS * LETTER,
        rows=ROWS * LINE,
        margin=MARGIN,
        end=(ROWS - len(lines)) * LINE,
        seconds=seconds,
        page=_frames({at: ROWS - number for at, number in shown.items() if number > ROWS}),
        unseen=_frames({at: min(number, ROWS) for at, number in shown.items()}),
        lines="\n".join(
            f'<text{_class(text)} y="{number * LINE - 4}">{escape(text, quote=False)}</text>'
            for number, (_, _, text) in enumerate(lines, 1)
            if text
        ),
    )


def _frames(places: dict[float, int]) -> str:
    """By how many lines something is moved, from so many percent of the time on."""
    found, last = ["0%{transform:none}"], 0
    for at, place in places.items():
        if place != last:
            found.append(f"{at:.1f}%{{transform:translateY({place * LINE}px)}}")
            last = place
    return "".join(found)


def _lines(events: Iterable[Event]) -> list[Event]:
    """What the terminal has shown, each line with the time at which it was complete."""
    found, begun = [], ""
    for event in events:
        if event.kind == "o":
            *whole, begun = (begun + event.text.replace("\r", "")).split("\n")
            for line in whole:
                for start in range(0, max(len(line), 1), COLUMNS):
                    found.append(event._replace(text=line[start : start + COLUMNS]))
    return found


def _class(text: str) -> str:
    """Notes and commands stand out."""
    kind = "n" if text.startswith("$ #") else "c" if text.startswith("$ ") else ""
    return f' class="{kind}"' if kind else ""


def main() -> None:
    about: Any = __doc__
    parser = argparse.ArgumentParser(description=about.partition("\n")[0])
    parser.add_argument("etcd", type=Path, help="the program, of 3.7 or later")
    parser.add_argument("--network", default="127.0.0.", help="what addresses begin with")
    parser.add_argument("--rest", type=float, default=0, help="seconds between two puts")
    parser.add_argument("--folder", type=Path, default=ROOT / "docs/assets", help="for the files")
    wanted = parser.parse_args()
    events = record(wanted.etcd, wanted.network, wanted.rest)
    (wanted.folder / f"{NAME}.cast").write_text(cast(events))
    (wanted.folder / f"{NAME}.svg").write_text(picture(events))


if __name__ == "__main__":
    main()
