"""Checks that the release workflow and `make release` run the same steps."""

from __future__ import annotations

import re
from runpy import run_path
from typing import Final

import yaml

from harness.user_project import ROOT

RELEASE_SCRIPT: Final = run_path(str(ROOT / "scripts/release.py"))
WORKFLOW_JOBS: Final = yaml.safe_load((ROOT / ".github/workflows/release.yml").read_text())["jobs"]


def get_release_steps(job: str) -> set[str]:
    """Return the names of the steps that a workflow job passes to the release script."""
    commands = "\n".join(step.get("run", "") for step in WORKFLOW_JOBS[job]["steps"])
    return set(" ".join(re.findall(r"scripts/release\.py (.*)", commands)).split())


def get_prerequisite_jobs(job: str) -> set[str]:
    """Return all jobs that must succeed before a job starts."""
    needs = WORKFLOW_JOBS[job].get("needs", [])
    direct = [needs] if isinstance(needs, str) else needs
    return set(direct).union(*map(get_prerequisite_jobs, direct))


def test_workflow_runs_exactly_the_release_script_steps() -> None:
    assert set().union(*map(get_release_steps, WORKFLOW_JOBS)) == set(RELEASE_SCRIPT["STEPS"])


def test_make_release_runs_or_lists_every_job() -> None:
    local = {
        name
        for name, job in WORKFLOW_JOBS.items()
        if job["runs-on"] == "ubuntu-24.04"
        and get_release_steps(name)
        and get_release_steps(name) <= set(RELEASE_SCRIPT["LOCAL_STEPS"])
        and not any("docker" in step.get("run", "") for step in job["steps"])
    }
    assert set(RELEASE_SCRIPT["WORKFLOW_ONLY_JOBS"]) == set(WORKFLOW_JOBS) - local


def test_publish_jobs_depend_on_all_test_jobs() -> None:
    test_jobs = {job for job in WORKFLOW_JOBS if get_release_steps(job)}
    for job in WORKFLOW_JOBS.keys() - test_jobs:
        assert test_jobs <= get_prerequisite_jobs(job), job
        assert any("if" in WORKFLOW_JOBS[name] for name in {job} | get_prerequisite_jobs(job)), (
            f"{job} runs without a tag"
        )
    assert "publish-kvorum" in get_prerequisite_jobs("publish-etcd3")
