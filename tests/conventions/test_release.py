"""The release workflow and `make release` run the same steps."""

from __future__ import annotations

import re
from runpy import run_path
from typing import Final

import yaml

from tests.harness.project import ROOT

TOOL: Final = run_path(str(ROOT / "tools" / "release.py"))
JOBS: Final = yaml.safe_load((ROOT / ".github" / "workflows" / "release.yml").read_text())["jobs"]


def steps(job: str) -> set[str]:
    """Return the steps of the tool that a job runs."""
    commands = "\n".join(step.get("run", "") for step in JOBS[job]["steps"])
    return set(" ".join(re.findall(r"tools/release\.py (.*)", commands)).split())


def before(job: str) -> set[str]:
    """Return all jobs that must succeed before a job starts."""
    needs = JOBS[job].get("needs", [])
    direct = [needs] if isinstance(needs, str) else needs
    return set(direct).union(*map(before, direct))


def test_the_workflow_runs_every_step_and_no_unknown_one() -> None:
    assert set().union(*map(steps, JOBS)) == set(TOOL["STEPS"])


def test_make_release_runs_or_lists_every_job() -> None:
    local = {
        name
        for name, job in JOBS.items()
        if job["runs-on"] == "ubuntu-24.04"
        and steps(name)
        and steps(name) <= set(TOOL["LOCAL"])
        and not any("docker" in step.get("run", "") for step in job["steps"])
    }
    assert set(TOOL["ONLY_IN_THE_WORKFLOW"]) == set(JOBS) - local


def test_nothing_is_published_before_all_tests_have_passed() -> None:
    testing = {job for job in JOBS if steps(job)}
    for job in JOBS.keys() - testing:
        assert testing <= before(job), job
        assert any("if" in JOBS[one] for one in {job} | before(job)), f"{job} runs without a tag"
    assert "publish-server" in before("publish-client")
    assert "publish-client" in before("publish-etcd3")
