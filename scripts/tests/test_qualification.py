"""Qualifies a small repository that has the real scripts/test and .ci/run, and steps that do as each test says."""

import io
import os
import re
import shutil
import subprocess
from contextlib import redirect_stdout
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory
from unittest import TestCase
from unittest.mock import patch

from shared.commands import ROOT, CheckError, run
from shared.qualification import SECTIONS, TABLE, Qualification, render

GROUPS = {
    "quick": "build unit",
    "system": "lint clippy",
    "reproductions": "cases",
    "nightly": "release docker",
    "candidate": "soak",
    "long": "fuzz",
    "topics": "members",
}
COMMIT = "git add --all; git -c user.name=test -c user.email=test@example.com -c commit.gpgsign=false commit --allow-empty -m test"
REQUIRED = ["1", "2", "3", "fuzz"]


class Repository(TestCase):
    def setUp(self) -> None:
        work = Path(self.enterContext(TemporaryDirectory()))
        self.root = work / "checkout"
        self.enterContext(redirect_stdout(io.StringIO()))
        for file in [".ci/run", "scripts/test", "scripts/when-idle", "scripts/steps/setup.sh"]:
            (self.root / file).parent.mkdir(parents=True, exist_ok=True)
            shutil.copy(ROOT / file, self.root / file)
        for steps_file in ROOT.glob("scripts/steps/*.sh"):
            (self.root / "scripts/steps" / steps_file.name).touch()
        lines = [f"groups[{group}]='{steps}'" for group, steps in GROUPS.items()]
        lines += [f'step_{step}() {{ eval "${{DO_{step}:-}}"; }}' for step in " ".join(GROUPS.values()).split()]
        (self.root / "scripts/steps/quick.sh").write_text("\n".join(lines))
        (work / "cargo").symlink_to("/bin/true")
        self.environment = {"PATH": f"{work}:{os.environ['PATH']}", "FLOCKER_CI_CACHE": str(work / "cache")}
        self.shell(f"git init; {COMMIT}; mkdir -p docs/development")
        self.release("0.9.0")

    def shell(self, line: str) -> str:
        return run("env", "-C", self.root, "sh", "-ec", line)

    def release(self, version: str) -> None:
        self.shell(f"mkdir -p tests/compatibility/{version}; git rev-parse HEAD >tests/compatibility/{version}/commit; {COMMIT}")


class Steps(Repository):
    def call(self, *words: str, **variables: str) -> tuple[int, str]:
        ended = subprocess.run(words, cwd=self.root, env=self.environment | variables, capture_output=True, text=True, check=False)
        return ended.returncode, ended.stdout + ended.stderr

    def test_ci_prints_each_steps_time(self) -> None:
        code, output = self.call(".ci/run")
        self.assertEqual(code, 0, output)
        self.assertRegex(output, r"all steps of CI\nbuild +passed +\d+ s\nunit +passed.*\nlint +passed.*\nclippy +passed +\d+ s")
        self.assertNotIn("warning", output)

    def test_ci_warns_above_its_budget(self) -> None:
        self.assertIn("warning: CI took more than 65 minutes", self.call(".ci/run", SECONDS=str(65 * 60 + 1))[1])
        self.assertNotIn("warning", self.call(".ci/run", SECONDS=str(60 * 60))[1])

    def test_a_failure_in_the_middle_of_any_step_fails_ci_and_the_others_still_run(self) -> None:
        for step in ["unit", "lint", "clippy"]:
            code, output = self.call(".ci/run", **{f"DO_{step}": "false; true"})
            table = output.partition("all steps of CI")[2]
            self.assertEqual((code, re.findall(r"(\w+) +failed", table), table.count("passed")), (1, [step], 3), output)

    def test_ci_ignores_what_its_report_already_holds(self) -> None:
        report = self.root.parent / "report"
        report.write_text("build failed 1\n")
        code, output = self.call(".ci/run", FLOCKER_TEST_REPORT=str(report), DO_lint="false")
        self.assertEqual(code, 1, output)

    def test_a_background_step_that_is_killed_fails_the_run(self) -> None:
        code, output = self.call("scripts/test", "system", DO_clippy="kill -KILL $$")
        self.assertEqual(code, 1)
        self.assertRegex(output, "clippy +not run")

    def test_the_steps_after_a_failed_build_are_shown_as_not_run(self) -> None:
        code, output = self.call("scripts/test", DO_build="false")
        self.assertEqual(code, 1)
        self.assertRegex(output, r"build +failed.*\nunit +not run")

    def test_what_a_step_leaves_out_is_named_in_the_results(self) -> None:
        code, output = self.call("scripts/test", DO_unit="not_run a test")
        self.assertEqual(code, 0)
        self.assertRegex(output, r"unit +incomplete.*\n  not run: a test")

    def test_an_unknown_step_runs_nothing(self) -> None:
        code, output = self.call("scripts/test", "unit", "absent")
        self.assertEqual(code, 2)
        self.assertIn("no step or group 'absent'", output)
        self.assertNotIn("==>", output)


class Runs(Repository):
    def setUp(self) -> None:
        super().setUp()
        # The results of these steps would look like those of the real ones.
        self.enterContext(patch("subprocess.Popen", partial(subprocess.Popen, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)))

    def open(self, **variables: str) -> Qualification:
        return Qualification(self.root, self.environment | variables)

    def qualify(self) -> None:
        self.assertTrue(all(self.open().run(name) for name in REQUIRED))

    def reasons(self) -> list[str]:
        return [re.sub(r" on [0-9a-f]{12}", "", obstacle) for obstacle in self.open().obstacles()]

    def results(self) -> dict[str, str]:
        return {step: row.result for step, row in self.open().rows().items() if row.commit}

    def test_a_step_that_did_not_run_is_shown_and_prevents_the_qualification(self) -> None:
        self.open().run("2")
        self.assertIn("| `soak` | not run | | | |", (self.root / TABLE).read_text())
        self.assertEqual(self.reasons(), [f"{step}: not run" for step in ["build", "unit", "lint", "clippy", "cases", "soak", "fuzz"]])

    def test_parts_from_different_checkouts_merge_and_count_after_the_table_is_committed(self) -> None:
        self.open().run("fuzz")
        self.shell(f"{COMMIT}; git branch start")
        for part in "123":
            self.shell(f"git checkout -b part-{part} start")
            self.open().run(part)
            self.shell(COMMIT)
        self.shell("git -c user.name=test -c user.email=test@example.com -c commit.gpgsign=false merge --no-edit part-1 part-2")
        self.assertEqual(self.reasons(), [])

    def test_a_change_voids_the_parts_and_only_a_release_voids_the_long_suites(self) -> None:
        self.qualify()
        self.shell(f"touch change; {COMMIT}")
        self.assertEqual(len(self.reasons()), 8)
        self.assertIn("soak: passed, but not run on this commit", self.reasons())
        self.release("0.10.0")
        self.assertIn("fuzz: not run", self.reasons())

    def test_a_result_from_an_unknown_commit_does_not_count(self) -> None:
        self.qualify()
        self.shell(f"sed -i -E '/fuzz/s/[0-9a-f]{{12}}/0123456789ab/' {TABLE}")
        self.assertEqual(self.reasons(), ["fuzz: not run"])

    def test_a_new_run_replaces_its_rows(self) -> None:
        self.qualify()
        self.assertFalse(self.open(DO_release="false").run("2"))
        self.assertEqual(self.reasons(), ["release: failed", "docker: not run"])
        self.assertFalse(self.open(DO_docker="not_run a test").run("2"))
        self.assertEqual(self.reasons(), ["docker: incomplete"])
        self.assertTrue(self.open().run("docker"))
        self.assertEqual(self.reasons(), [])

    def test_an_optional_suite_need_not_run_but_must_not_fail(self) -> None:
        self.qualify()
        self.open(DO_members="false").run("members")
        self.assertEqual(self.reasons(), ["members: failed"])

    def test_a_run_without_a_result_does_not_erase_a_failure(self) -> None:
        self.qualify()
        self.open(DO_members="false").run("members")
        self.open(DO_members="kill -KILL $$").run("members")
        self.assertEqual(self.reasons(), ["members: failed"])

    def test_optional_suites_that_did_not_run_are_named(self) -> None:
        self.assertEqual(self.open().omitted(), ["members"])
        self.open().run("members")
        self.assertEqual(self.open().omitted(), [])

    def test_a_part_is_ended_at_its_limit(self) -> None:
        self.assertFalse(Qualification(self.root, self.environment | {"DO_soak": "sleep 600"}, limit_seconds=0.5).run("3"))
        self.assertEqual(self.results(), {"soak": "timed out"})

    def test_steps_get_no_shortcut_and_no_other_binary(self) -> None:
        check = 'test -z "${FLOCKER_BIN:-}${FLOCKER_ROUNDS:-}${RUSTFLAGS:-}"'
        self.assertTrue(self.open(DO_soak=check, FLOCKER_BIN="/bin/true", FLOCKER_ROUNDS="1", RUSTFLAGS="-O").run("3"))

    def test_only_failures_count_if_the_checkout_changes(self) -> None:
        self.assertRaisesRegex(CheckError, "changed during", self.open(DO_docker="touch input; false").run, "2")
        self.assertEqual(self.results(), {"docker": "failed"})
        self.assertRaisesRegex(CheckError, "has changes", self.open().run, "3")
        self.assertIn("the checkout has changes", self.reasons())

    def test_the_table_may_have_windows_line_ends_and_aligned_columns(self) -> None:
        self.qualify()
        table = self.root / TABLE
        table.write_bytes(b"\xef\xbb\xbf" + table.read_bytes().replace(b" |", b"   |").replace(b"\n", b" \r\n"))
        self.assertEqual(self.reasons(), [])

    def test_refusals_name_their_cause(self) -> None:
        self.assertRaisesRegex(CheckError, "no part or step '4'", self.open().run, "4")
        (self.root / TABLE).write_text("| `soak` | fine |\n")
        self.assertRaisesRegex(CheckError, "line 1 of .* is damaged", self.open().run, "3")


class Coverage(TestCase):
    source = "".join(file.read_text() for file in ROOT.glob("scripts/steps/*.sh"))

    def test_every_step_and_release_is_in_one_section(self) -> None:
        defined = set(re.findall(r"^step_(\w+)\(", self.source, re.MULTILINE))
        upgrades = {f"upgrade_from_{file.parent.name}" for file in ROOT.glob("tests/compatibility/*/commit")}
        groups = [group for section in SECTIONS for group in section.groups]
        self.assertCountEqual(run(ROOT / "scripts/test", "--list", *groups).split(), defined | upgrades)

    def test_the_committed_table_has_every_step(self) -> None:
        qualification = Qualification(ROOT, {})
        expected = render(qualification.sections, qualification.rows())
        self.assertEqual((ROOT / TABLE).read_text(), expected, "run scripts/qualify to bring it up to date")

    def test_every_check_has_a_step(self) -> None:
        checks = {file.name for file in ROOT.glob("scripts/checks/*") if file.is_file()}
        self.assertEqual(checks, set(re.findall(r"scripts/checks/([\w-]+)", self.source)))
