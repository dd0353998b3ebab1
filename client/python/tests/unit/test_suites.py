"""Tests .ci/test-all on a small repository, and the list of suites."""

from __future__ import annotations

import os
import re
import runpy
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
from conftest import eventually
from launcher import ROOT

CI = ROOT / ".ci"
TESTS = "client/python/tests"
PACKAGE = "client/python/src/kvtier"

FILES = {
    ".gitignore": "bin",
    ".ci/suites": """
all,ci - - unit
all - deploy tagged
all - vllm,docs/notes/* python SEEDS='1 2'
ci - - python
all,weekly - examples/demo.* rehearsal
locked dist - first
locked dist - second
locked - - third
""",
    # A test gives a suite its behaviour by writing a script to bin/TARGET.
    "Makefile": f"""
VERSION ?= $(shell git describe --always --dirty)
BUILT :=
RUN = echo $@ >>bin/ran; [ ! -e bin/$@ ] || sh bin/$@
build:
\t$(if $(BUILT),,echo $(VERSION) >>bin/builds)
shared-by-suites: build
\ttest ! -e bin/broken
unit: build
\t$(RUN) # go test $(NARROW) ./...
tagged: build
\t$(RUN) # go test -tags slow \\
\t\t# ./a
python: build
\t$(RUN) # pytest {TESTS}/first.py
first third: bin/tool/ready
bin/tool/ready:
\tmkdir bin/tool; echo installed$(BUILT) >>bin/ran
\ttouch $@
unlisted rehearsal first second third test-shapes test-engine-latest:
\t$(RUN)
.PHONY: build
""",
    "a/a.go": "",
    "a/a_test.go": "// See unused.md.\n",
    "a/slow_test.go": '//go:build slow && linux\n\nread("../docs/steps.md")',
    "a/either_test.go": "//go:build slow || linux\n",
    "a/b/b_test.go": "",
    f"{TESTS}/first.py": '"""See other.py."""\nfrom second import x\nload("by_name:Class")',
    f"{TESTS}/second.py": 'run("sample.py")',
    "examples/sample.py": 'import third\nread("table.md")',
    "examples/demo.py": "",
    "docs/steps.md": "See unused.md.",
}
ALL = "python tagged unit"
COMMAND = [sys.executable, ".ci/test-all"]
COMMIT = "git add . && git -c user.name=test -c user.email=test@example.com -c commit.gpgsign=false commit -qm test"


def shell(command: str) -> str:
    return subprocess.check_output(command, shell=True, text=True)


@pytest.fixture
def repository(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    for name in [name for name in os.environ if name.startswith(("MAKE", "GIT_"))]:
        monkeypatch.delenv(name)
    shutil.copytree(CI, ".ci")
    for name, text in FILES.items():
        Path(name).parent.mkdir(parents=True, exist_ok=True)
        Path(name).write_text(text)
    shell(f"mkdir -p bin deploy docs/notes internal/release {PACKAGE} && git init -q && {COMMIT}")
    shell("git rev-parse HEAD >internal/release/released-commit")


def run(*targets: str, status: int = 0, **environment: str) -> str:
    """Run test-all, and return the suites that it ran."""
    Path("bin/ran").write_text("")
    assert subprocess.run([*COMMAND, *targets], env=os.environ | environment, timeout=300).returncode == status
    return " ".join(sorted(Path("bin/ran").read_text().split()))


def test_change_invalidates_the_suites_that_use_it(repository: None) -> None:
    assert run() == ALL
    for change, expected in [
        (f"touch docs/unused.md {TESTS}/other.py {PACKAGE}/sglang.py examples/unused.py && {COMMIT}", ""),
        ("echo >>a/a.go", ALL),
        (f"touch {PACKAGE}/client.py", "python"),
        (f"touch {PACKAGE}/vllm_tier.py deploy/nginx.conf", "python tagged"),
        ("touch a/embedded.md", ALL),
        ("echo >>a/either_test.go", "tagged unit"),
        (f"rm a/b/b_test.go; touch {TESTS}/conftest.py", "python unit"),
        (f"echo >>a/slow_test.go; touch {TESTS}/third.py", "python tagged"),
        (f"echo >>docs/steps.md; touch {TESTS}/by_name.py", "python tagged"),
        ("""printf 'glob("*.%s")' md >a/b/new_test.go; touch docs/table.md""", "python unit"),
        ("touch docs/notes/new.md", "python unit"),
    ]:
        shell(change)
        assert run() == expected, change


def test_narrowed_run_does_not_count_as_a_full_one(repository: None) -> None:
    assert run("unit", NARROW="-run=One") == "unit"
    assert run("unit", PYTEST_ADDOPTS="-k one") == "unit"
    assert run("unit") == "unit"


def test_result_is_not_kept_if_files_change_meanwhile(repository: None) -> None:
    Path("bin/unit").write_text("touch a/new.go")
    assert run("unit", status=1) == "unit"
    shell("rm a/new.go bin/unit")
    assert run("unit") == "unit"


def test_result_is_not_kept_if_files_change_after_the_shared_build(repository: None) -> None:
    Path("bin/first").write_text("touch a/new.go")
    run("locked", status=1)
    assert "second" in run("locked")


def test_report_names_the_commit_that_was_tested(repository: None, capfd: pytest.CaptureFixture[str]) -> None:
    tested = shell("git describe --always --dirty").strip()
    Path("bin/unit").write_text(COMMIT)
    run("unit")
    assert f"Commit {tested}." in capfd.readouterr().out


def test_refuses_to_run_if_make_ignores_errors(repository: None) -> None:
    assert run("unit", status=1, MAKEFLAGS="ik") == ""
    assert run("unit", MAKEFLAGS="k -- SUITES=ci") == "unit"


def test_unlisted_target_uses_every_file(repository: None) -> None:
    assert run("unlisted") == "unlisted"
    shell("touch docs/unused.md")
    assert run("unlisted") == "unlisted"


@pytest.mark.parametrize(("failing", "status"), [("unit", 1), ("python", 1), ("test-engine-latest", 0)])
def test_continues_after_a_failure_and_resumes(repository: None, failing: str, status: int) -> None:
    targets = ("unit", "tagged", "python", "test-engine-latest")
    Path("bin", failing).write_text("false")
    assert run(*targets, status=status).split() == sorted(targets)
    Path("bin", failing).unlink()
    assert run(*targets) == failing


def test_suite_without_its_traces_fails_the_run(repository: None) -> None:
    assert run("test-shapes", status=1, KVTIER_TRACES="bin") == ""
    shell("touch bin/agent_trace.jsonl.gz")
    assert run("test-shapes", KVTIER_TRACES="bin") == "test-shapes"


def test_rehearsal_runs_when_its_own_files_change_or_on_request(repository: None) -> None:
    shell("echo >>examples/demo.py")
    assert "rehearsal" in run()
    shell("echo >>a/a.go")
    assert run() == ALL
    assert run("weekly") == "rehearsal"


def test_only_whole_suites_of_ci_count_for_the_gate(repository: None) -> None:
    assert run("ci") == "python unit"
    assert run() == "python tagged"


def test_cpu_time_includes_child_processes(repository: None, capfd: pytest.CaptureFixture[str]) -> None:
    Path("bin/unit").write_text(f"'{sys.executable}' -c 'import time\nwhile time.process_time() < 0.6: pass'")
    run("unit")
    assert re.search(r"\| +[1-9]\d* \| passed", capfd.readouterr().out)


def wait_for_start(suite: str) -> str:
    return f"timeout 60 sh -c 'until grep -q {suite} bin/ran; do sleep 0.01; done'"


def test_suites_share_one_installation_and_respect_locks(repository: None) -> None:
    Path("bin/first").write_text(f"{wait_for_start('third')} && ! grep second bin/ran")
    assert run("locked") == "first installed second third"


def test_free_worker_takes_the_next_suite_of_one_build(repository: None) -> None:
    Path("bin/unit").write_text(wait_for_start("python"))
    assert run() == ALL
    assert len(Path("bin/builds").read_text().splitlines()) == 1


def test_suites_build_for_themselves_if_the_shared_build_fails(repository: None) -> None:
    shell("touch bin/broken")
    assert run() == ALL
    assert len(Path("bin/builds").read_text().splitlines()) == 4


def test_interruption_stops_both_workers_and_keeps_earlier_results(repository: None) -> None:
    for suite in ("tagged", "python"):
        Path("bin", suite).write_text(
            "trap 'touch $0.stopped; exit' INT; : >$0.began; i=0; while [ $((i+=1)) -lt 999 ]; do sleep 0.1; done"
        )
    with subprocess.Popen(COMMAND) as process:
        eventually("both suites begin", lambda: len(list(Path("bin").glob("*.began"))) == 2)
        process.terminate()
    assert process.returncode == 1
    eventually("both suites stop", lambda: len(list(Path("bin").glob("*.stopped"))) == 2)

    shell("rm bin/tagged bin/python")
    assert run() == "python tagged"


def test_list_selects_by_set(repository: None) -> None:
    assert shell(".ci/list-suites ci") == "unit\npython\n"
    assert shell(".ci/list-suites all") == "unit\ntagged\npython SEEDS='1 2'\nrehearsal\n"


def test_no_suite_is_lost_from_the_real_list() -> None:
    rows = [line.split() for line in (CI / "suites").read_text().splitlines() if line and not line.startswith("#")]
    sets = {name for row in rows for name in row[0].split(",")}
    assert sets == {"ci", "github", "all", "weekly", "engines", "bench"}

    # A misspelled area would keep stale results.
    areas = {name for row in rows for name in row[2].split(",") if name.isalpha()}
    assert areas == runpy.run_path(str(CI / "test-all"))["AREAS"].keys()

    groups = re.findall(r"(?m)^tests-(\w+) +:=", (CI / "make/engines.mk").read_text())
    for name in ("all", "engines"):
        targets = [row[3] for row in rows if name in row[0].split(",")]
        assert len(targets) == len(set(targets))
        assert {f"test-engine-{group}" for group in groups} <= set(targets)
