"""Run every kind of command that the dashboard or ``doctor`` suggests, on awkward names."""

from __future__ import annotations

import ast
import re
import shlex
import shutil
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any
from urllib.parse import quote

import pytest
from playwright.sync_api import expect

from harness.dashboard.ui_command import run_ui
from harness.free_ports import free_port
from harness.polling import wait_for
from harness.simulated_hosts import SimulatedHost
from kvorum import Client, embed
from kvorum._cli.ctl import doctor
from kvorum._operations.sidecar.dashboard import UI_DIRECTORY
from kvorum._operations.sidecar.insight.rules import commands as finding_commands
from kvorum._wire.pb import insightpb as pb
from kvorum.testing import Factory
from tests.e2e.ui.fake_responses import make_cluster_responses
from tests.e2e.ui.user_shell import AWKWARD, UserShell
from tests.integration.operations.sidecar.insight.task_keys import TaskKeys

if TYPE_CHECKING:
    from playwright.sync_api import Page

    from harness.dashboard.browser import DashboardTab

KEYS = {
    f"/{AWKWARD}/k": f"/{AWKWARD}/k".encode(),
    f"-{AWKWARD}": f"-{AWKWARD}".encode(),
    "-'\\n\\x0a\\xff\\x5cx41": b"-'\\n\n\xff\\x41",
}
"""Keys as the page writes them, and their bytes."""
RESTORE_STEPS = {"restoreMember", "moveAway", "startMember", "joinAgain"}
"""`test_restore_steps` runs these commands."""


class Suggestions:
    """Builds commands as ``page`` shows them, and records which kinds were asked for."""

    def __init__(self, page: Page) -> None:
        self.page = page
        names = vars(finding_commands).items()
        self.unused = {*self._evaluate("Object.keys(module.commands)")} | {
            name for name, value in names if _is_finding_command(name, value)
        }

    def _evaluate(self, expression: str, *args: object) -> Any:
        script = f"args => import('./commands.js').then(module => {expression})"
        return self.page.evaluate(script, list(args))

    def of_page(self, name: str, *args: object) -> str:
        self.unused.discard(name)
        return str(self._evaluate(f"module.commands.{name}(...args)", *args))

    def of_finding(self, name: str, *args: object) -> str:
        self.unused.discard(name)
        kind = getattr(finding_commands, name)
        return str(self._evaluate("module.addTarget(...args)", kind(*args) if args else kind))


def _is_finding_command(name: str, value: object) -> bool:
    if isinstance(value, str):
        return name.isupper() and name != "QUOTA"
    return getattr(value, "__module__", "") == finding_commands.__name__


@pytest.fixture
def host(tmp_path: Path) -> Iterator[SimulatedHost]:
    host = SimulatedHost(tmp_path / AWKWARD, "n1")
    yield host
    if host.process is not None and host.process.poll() is None:
        host.stop()


def test_every_kind_of_command_works(
    open_tab: Callable[..., DashboardTab], host: SimulatedHost, tmp_path: Path
) -> None:
    shell, suggest = UserShell(tmp_path), Suggestions(open_tab().open("#/events"))
    archive = f"file://{tmp_path}/backups \\x41 {AWKWARD}"
    directory = shlex.quote(host.member_dir.path)
    start_member(host, shell, suggest.of_page("startWithBackups", archive, directory))
    with run_ui(KVORUM_DIR=host.member_dir.path) as link, closing(host.make_client()) as db:
        suggest.page = open_tab(link).open("#/events")
        suggest.page.get_by_text("KVORUM_DIR=").first.wait_for()
        run_key_commands(shell, suggest, db)
        run_backup_commands(shell, suggest, archive)
        run_space_commands(shell, suggest, db)
        run_queue_commands(shell, suggest, db)
        run_diagnosis_commands(shell, suggest)
        run_member_commands(shell, suggest, db)
        run_user_commands(shell, suggest, host)
    run_machine_commands(shell, suggest, host)
    assert suggest.unused == RESTORE_STEPS, "run the other commands in this test"


def start_member(host: SimulatedHost, shell: UserShell, command: str) -> None:
    words = shell.split(command)
    args = words[words.index("kvorum") + 1 :]
    host.spawn_kvorum(*args, *host.flags)
    host.wait_for_line("is ready")


def run_key_commands(shell: UserShell, suggest: Suggestions, db: Client) -> None:
    (shell.directory / "keys.yaml").write_text("/imported: x\n")
    shell.run(suggest.of_page("importKeys"))
    shell.run(suggest.of_page("putExample"))
    assert db.get("/imported")
    assert db.get("/hello")
    for text, key in KEYS.items():
        revision = db.put(key, "first")
        db.put(key, "second")
        assert "first" in shell.run(suggest.of_page("getKey", text, str(revision)))
    for text, key in list(KEYS.items())[:2]:
        assert "second" in shell.run(suggest.of_page("getPrefix", text[:-1]))
        assert "second" in shell.run(suggest.of_page("exportPrefix", text[:-1]))
        check_watch(shell, suggest.of_page("watchPrefix", text[:-1]), partial(db.put, key, ""))


def check_watch(shell: UserShell, command: str, write: Callable[..., object]) -> None:
    with ThreadPoolExecutor() as pool:
        line = pool.submit(shell.read_first_line, command)
        wait_for(lambda: write() and line.done(), "a watched change")
    assert line.result() == "PUT\n"


def run_backup_commands(shell: UserShell, suggest: Suggestions, archive: str) -> None:
    shell.run(suggest.of_finding("BACK_UP_NOW"))
    listing = shell.run(suggest.of_finding("LIST_BACKUPS"))
    assert archive in listing
    assert "signed with the key" in shell.run(suggest.of_page("listArchive", archive))
    shell.run(suggest.of_page("saveSnapshot"))
    source = {"archive": archive, "signingKeys": re.findall("[0-9a-f]{64}", listing)}
    member = {"name": f"-{AWKWARD}", "peer_urls": ["http://127.0.0.1:2380"]}
    for command in (
        suggest.of_page("restoreCluster", source, member, [member]),
        suggest.of_page("restoreSnapshot", "new"),
        suggest.of_page("restoreLocal", source, "new"),
    ):
        assert "Restored revision" in shell.run(command)
        for old in shell.directory.glob("new.old-*"):
            shutil.rmtree(old)


def run_space_commands(shell: UserShell, suggest: Suggestions, db: Client) -> None:
    shell.run(suggest.of_page("compact", str(db.put("a", ""))))
    shell.run(suggest.of_finding("compact", db.put("a", "")))
    shell.run(suggest.of_page("defragment"))
    shell.run(suggest.of_finding("set_quota", 3 << 30))
    shell.run(suggest.of_finding("DELETE_ANY_PREFIX").replace("PREFIX", "a"))
    assert not db.get("a")
    for name in ("DEFRAGMENT", "DISARM_ALARMS", "PAUSE_AUTOPILOT", "RESUME_AUTOPILOT"):
        shell.run(suggest.of_finding(name))


def run_queue_commands(shell: UserShell, suggest: Suggestions, db: Client) -> None:
    name, prefix, id = f"-{AWKWARD}", f"{AWKWARD}/", f"-{AWKWARD}"
    app, queue = TaskKeys(db, prefix, ExitStack()), {"name": name, "prefix": prefix}
    app.add(quote(name, safe=""), folder="aside", id=id)
    app.add("plain", folder="aside", id="42")
    counted = pb.Queue(name=name.encode(), prefix=prefix.encode())
    wait_for(lambda: "plain" in shell.run(suggest.of_finding("LIST_QUEUES")), "the queues")
    assert "set aside" in shell.run(suggest.of_finding("list_queue_items", counted))
    shell.run(suggest.of_page("retryQueueItem", queue, id))
    assert "waiting" in shell.run(suggest.of_page("listQueueItems", queue))
    shell.run(suggest.of_page("deleteQueueItem", queue, id))
    shell.run(suggest.of_finding("RETRY_ANY_ITEM").replace("NAME --retry ID", "plain --retry 42"))
    assert len(list(app.db.range(prefix="bodies/"))) == 1
    assert not list(app.db.range(prefix="aside/"))


def run_diagnosis_commands(shell: UserShell, suggest: Suggestions) -> None:
    assert "n1 started" in shell.run(suggest.of_page("listEvents", "3h"))
    assert "n1" in shell.run(f"{suggest.of_finding('TOP')} --once --interval 100ms")
    shell.run(suggest.of_page("listQueues"))
    assert shell.read_first_line(suggest.of_page("openDashboard")).endswith("/ui/\n")
    shell.run(suggest.of_finding("COMPARE_HASHES"))
    assert suggest.of_page("doctor") == suggest.of_finding("DOCTOR")
    for name in ("DOCTOR", "PATIENT_DOCTOR"):
        # Its exit code depends on how busy the machine is.
        assert "ok       Database" in shell.run(f"{suggest.of_finding(name)} || true")


def run_member_commands(shell: UserShell, suggest: Suggestions, db: Client) -> None:
    """`tests/e2e/doctor` and `tests/e2e/up` run these in broken clusters. Here, some can only show
    that the cluster understands them."""
    assert suggest.of_page("createJoinToken") == suggest.of_finding("CREATE_JOIN_TOKEN")
    assert "kv1." in shell.run(suggest.of_page("createJoinToken"))
    assert "kvorum up" in shell.run(suggest.of_finding("REPLACE_ANY_MEMBER").replace("NAME", "n1"))
    unknown = suggest.of_finding("replace_member", pb.MemberReport(name=f"-{AWKWARD}"))
    assert f"has no member -{AWKWARD}" in shell.run(unknown, code=1)
    shell.run(suggest.of_finding("move_leader", db.cluster.members()[0].id))
    assert "needs no recovery" in shell.run(suggest.of_finding("RECOVER"), code=1)
    add = suggest.of_finding("ADD_ANY_LEARNER").replace("NAME", "n2")
    shell.run(add.replace("URL", f"https://127.0.0.1:{free_port()}"))
    [learner] = [pb.MemberReport(id=one.id) for one in db.cluster.members() if one.name != "n1"]
    assert "in sync with leader" in shell.run(suggest.of_finding("promote_member", learner), code=1)
    shell.run(suggest.of_finding("remove_member", learner))


def run_user_commands(shell: UserShell, suggest: Suggestions, host: SimulatedHost) -> None:
    user, prefix = f"-{AWKWARD}", f"/{AWKWARD}/"
    host.run_ctl("user", "add", "--new-user-password=secret", "--", user)
    shell.run(suggest.of_page("grantRead", prefix, user))
    host.run_ctl(f"--user={user}:secret", "get", "--prefix", prefix)
    shell.run(suggest.of_page("grantRead", "", user, user))
    host.run_ctl(f"--user={user}:secret", "get", "/hello")

    host.run_ctl("auth", "disable")
    host.run_ctl("user", "delete", "root")
    shell.run(suggest.of_page("addRoot"), stdin="secret\nsecret\n")
    shell.run(suggest.of_page("enableAuth"))


def run_machine_commands(shell: UserShell, suggest: Suggestions, host: SimulatedHost) -> None:
    host.stop()
    shell.run(suggest.of_finding("verify_files", host.member_dir.data_dir))
    start_member(host, shell, suggest.of_finding("START_MEMBER"))
    host.stop()
    command = suggest.of_finding("START_AT_ANY_ADDRESS")
    start_member(host, shell, command.replace("NEW_ADDRESS", host.address))

    shell.fake_programs("celery", "du", "make", "nft", "pip", "timedatectl")
    start = suggest.of_finding("start_celery_worker", pb.Queue(name=b"plain"))
    assert shell.run(start) == "[celery][-A][APP][worker][-Q][plain]"
    usage = shell.run(suggest.of_finding("show_disk_usage", host.member_dir.data_dir))
    assert re.fullmatch(r"\[du]\[-xah]\[/.*]\n", usage)
    assert shell.run(suggest.of_finding("SYNCHRONIZE_CLOCK")) == "[timedatectl][set-ntp][true]"
    assert shell.run(suggest.of_finding("LIST_FIREWALL_RULES")) == "[nft][list][ruleset]"
    for from_wheel, expected in ((True, "[pip][install][.[server]]"), (False, "[make][setup]")):
        member = pb.MemberReport(from_wheel=from_wheel)
        assert shell.run(suggest.of_finding("compile_server", member)) == expected


def test_commands_of_key_and_palette_reach_local_store(
    open_tab: Callable[..., DashboardTab], tmp_path: Path
) -> None:
    shell, directory = UserShell(tmp_path), tmp_path / AWKWARD
    with embed.local(directory) as db, run_ui(KVORUM_DIR=str(directory)) as link:
        db.put(f"-{AWKWARD}", "dashed")
        db.put(f"/{AWKWARD}", "slashed")
        page = open_tab(link).open(f"#/keys?k=-{quote(AWKWARD)}")
        assert "dashed" in shell.run(page.locator(".command code").inner_text())
        page.keyboard.press("Control+k")
        page.get_by_role("dialog").locator("input").fill(f"/{AWKWARD}")
        entry = page.get_by_role("option").filter(has_text="kvorumctl get").locator(".key")
        assert "slashed" in shell.run(entry.inner_text())
        page.goto("about:blank")  # or it would report that its watch has lost the proxy


def test_advice_to_take_backups_names_the_directory(
    open_tab: Callable[..., DashboardTab], host: SimulatedHost, tmp_path: Path
) -> None:
    """Without it, ``kvorum up`` would create an empty cluster in the default directory."""
    shell = UserShell(tmp_path)
    start_member(host, shell, "kvorum up")
    with run_ui(KVORUM_DIR=host.member_dir.path) as link:
        command = open_tab(link).open("#/backups").locator(".command code").inner_text()
    assert shell.split(command)[:3] == [f"KVORUM_DIR={host.member_dir.path}", "kvorum", "up"]


def test_commands_reach_member_with_etcd_flags_and_not_the_default_cluster(
    open_tab: Callable[..., DashboardTab], kvorum_factory: Factory, tmp_path: Path
) -> None:
    shell = UserShell(tmp_path)
    with kvorum_factory.member() as member, kvorum_factory.member() as default:
        shell.env["ETCDCTL_ENDPOINTS"] = default.url
        with Client(member.url) as db, Client(default.url) as other:
            first, last = (db.put("a", "this cluster") for _ in range(2))
            for _ in range(2):
                other.put("a", "another cluster")
            suggest = Suggestions(open_tab(member.url).open("#/events"))
            expect(suggest.page.locator(".command")).to_contain_text(f"on {member.name}")
            assert "this cluster" in shell.run(suggest.of_page("getKey", "a"))
            shell.run(suggest.of_finding("compact", last))
            shell.run(f"kvorumctl get a --rev {first}")
            assert "compacted" in shell.run(suggest.of_page("getKey", "a", str(first)), code=1)


@pytest.mark.parametrize(
    ("manager", "report", "expected"),
    [
        ("", {}, "ETCDCTL_ENDPOINTS=https://10.0.0.2:2379"),
        ("up", {"managed": True, "data_dir": "/var/lib/kvorum/data"}, "KVORUM_DIR=/var/lib/kvorum"),
        ("up", {"managed": True}, "KVORUM_DIR=DIRECTORY"),
    ],
)
def test_command_for_another_machine_names_that_member(
    open_tab: Callable[..., DashboardTab], manager: str, report: dict[str, object], expected: str
) -> None:
    tab, responses = open_tab(), make_cluster_responses(degraded=False)
    finding = {"severity": "WARNING", "link": "#/space", "member": "n2", "on": "n2"}
    findings = [
        finding | {"rule": "a", "command": "kvorumctl top"},
        finding | {"rule": "b", "figures": "Run `kvorumctl top` there."},
        finding | {"rule": "c", "figures": "Run `kvorumctl top` on n2.", "on": ""},
    ]
    member = {"name": "n2", "client_urls": ["https://10.0.0.2:2379"], **report}
    tab.mock_responses(
        responses | {"insight/diagnose": {"findings": findings, "members": [member]}}
    )
    tab.context.add_init_script(
        "addEventListener('readystatechange', () => {"
        f" document.documentElement.dataset.manager = '{manager}'; }}, true)"
    )
    for fragment in ("#/", "#/space", "#/members/n2"):
        shown = tab.open(fragment).locator("code", has_text="kvorumctl top")
        expect(shown).to_have_text([f"{expected} kvorumctl top"] * 3)


def test_pages_take_their_commands_from_one_module() -> None:
    literal = re.compile(r"""["`']kvorum(?:ctl|utl)? [a-z$].*|\{Command\} text=".*""")
    comment = re.compile(r"(?s:/\*\*.*?\*/)|(?<!\S)// .*")
    strays = [
        f"{path.name}: {match[0]}"
        for path in UI_DIRECTORY.rglob("*.js")
        if path.name not in ("commands.js", "gateway.js")  # its errors name `kvorumctl ui`
        for match in literal.finditer(comment.sub("", path.read_text()))
    ]
    assert not strays, "move these to commands.js"


def test_findings_take_their_commands_from_one_module() -> None:
    own_file = Path(finding_commands.__file__)
    paths = {*own_file.parent.glob("*.py"), *Path(doctor.__file__).parent.glob("*.py")} - {own_file}
    strays = [f"{path.name}: {text}" for path in paths for text in find_commands(path)]
    assert not strays, "move these to rules/commands.py"


def find_commands(path: Path) -> Iterator[str]:
    nodes = list(ast.walk(ast.parse(path.read_text())))
    docstrings = {node.value for node in nodes if isinstance(node, ast.Expr)}
    for node in nodes:
        if isinstance(node, ast.keyword) and node.arg == "command":
            if isinstance(node.value, ast.Constant | ast.JoinedStr):
                yield ast.unparse(node)
        elif isinstance(node, ast.Constant) and node not in docstrings:
            yield from re.findall(r"(?:^|`)kvorum(?:ctl|utl| up)\b.+", str(node.value))
