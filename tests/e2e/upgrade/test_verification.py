"""``doctor`` notices an embedded member that still runs the earlier release.

`make upgrade` runs this test. It only needs ``--upgrade-sources``.
"""

from __future__ import annotations

from kvorum.version import VERSION
from tests.e2e.local import conftest as local_fixtures
from tests.e2e.local.stores import OPEN, Machine
from tests.integration.cli.ctl.etcdctl_comparison import run_kvorumctl

machine = local_fixtures.machine


def test_member_of_the_earlier_release_is_noticed(
    machine: Machine, old_env: dict[str, str]
) -> None:
    old_version = machine.run("import kvorum; print(kvorum.__version__)", env=machine.env | old_env)
    machine.hold(OPEN, env=machine.env | old_env)
    env = {"KVORUM_DIR": str(machine.data_dir)}

    output = run_kvorumctl(["doctor"], b"", env).out.decode()
    assert f"Release: kvorum {old_version} on local" in output
    assert f"This command is from Kvorum {VERSION}, which no member runs." in output

    verification = run_kvorumctl(["doctor", "--release", VERSION], b"", env)
    assert verification.code == 2
    assert f"The release is kvorum {old_version} on local." in verification.out.decode()
