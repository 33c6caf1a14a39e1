"""Qualifies a small repository whose steps do as each test says, and checks that the real steps leave nothing out."""

import io
import os
import re
from concurrent.futures import ThreadPoolExecutor
from contextlib import redirect_stdout
from pathlib import Path
from tempfile import TemporaryDirectory
from unittest import TestCase

from shared.commands import ROOT, CheckError, run
from shared.qualification import Qualification, is_qualified, state, table

STEPS = """#!/bin/sh -e
cd "$(dirname "$0")/.."
[ "$1" != --list ] || exec echo one release_files two
echo "$1" >>target/ran
eval "$(printenv "$1")"
if [ "$1" = release_files ]; then install -D target/ran "$FLOCKER_NEW_RELEASE/flocker-linux-$(uname -m)"; fi
echo "==> $1: passed in 0 s"
"""
COMMIT = "git -c user.name=test -c user.email=test@example.com -c commit.gpgsign=false commit --allow-empty -m test"


class Runs(TestCase):
    def setUp(self) -> None:
        self.root = Path(self.enterContext(TemporaryDirectory()))
        self.enterContext(redirect_stdout(io.StringIO()))
        run("install", "-D", "/dev/stdin", self.root / "scripts/test", text=STEPS)
        self.shell(f"echo target >.gitignore; git init; git add .; {COMMIT}")

    def shell(self, line: str) -> str:
        return run("env", "-C", self.root, "sh", "-ec", line)

    def open(self, **variables: str) -> Qualification:
        return Qualification(self.root, {"PATH": os.environ["PATH"], **variables})

    def expect(self, *states: str) -> None:
        results = self.open().results()
        self.assertEqual(tuple(map(state, results.values())), states)
        self.assertEqual(is_qualified(results), states == ("passed",) * 3)

    def test_it_continues_without_repeating_a_step(self) -> None:
        self.open().run(["two"])
        self.expect("passed", "not run", "passed")
        self.open().run([])
        self.expect("passed", "passed", "passed")
        self.assertEqual(self.shell("xargs <target/ran"), "release_files two one")

    def test_a_skip_or_an_early_exit_is_no_pass(self) -> None:
        self.open(one="echo SKIPPED a part", two="exit 0").run([])
        self.expect("passed", "skipped", "failed")

    def test_a_failure_is_repeated_only_on_request_and_stays_in_the_table(self) -> None:
        self.open(one="false").run([])
        self.open().run([])
        self.expect("passed", "failed", "passed")
        self.open().run(["one"])
        self.assertRegex(table(self.open().results()), r"(?s)one +passed +\d+ +failed.*; 1 repeated")

    def test_nothing_runs_without_release_files(self) -> None:
        self.assertRaises(CheckError, self.open(release_files="false").run, [])
        self.expect("failed", "not run", "not run")

    def test_steps_get_the_released_binary_and_no_shortcut(self) -> None:
        check = 'cmp "$FLOCKER_BIN" "$FLOCKER_NEW_RELEASE"/*; test -z "$FLOCKER_ROUNDS$RUSTFLAGS"'
        self.open(one=check, FLOCKER_BIN="/bin/true", FLOCKER_ROUNDS="1", RUSTFLAGS="-O").run([])
        self.expect("passed", "passed", "passed")

    def test_results_do_not_outlast_their_files_or_their_commit(self) -> None:
        for change in ("truncate -s1 target/qualification/*/release/*", COMMIT):
            self.open().run([])
            self.expect("passed", "passed", "passed")
            self.shell(change)
            self.expect("not run", "not run", "not run")

    def test_an_edit_interrupts_the_run(self) -> None:
        self.assertRaisesRegex(CheckError, "has changes", self.open(one="touch edit").run, [])
        self.assertRaisesRegex(CheckError, "has changes", self.open)
        self.shell("rm edit")
        self.expect("passed", "interrupted", "not run")
        self.open().run([])
        self.expect("passed", "passed", "passed")

    def test_a_failure_that_leaves_a_file_is_recorded(self) -> None:
        self.assertRaisesRegex(CheckError, "has changes", self.open(one="touch input; false").run, [])
        self.shell("rm input")
        self.expect("passed", "failed", "not run")

    def test_two_runs_share_the_steps_and_keep_each_others_results(self) -> None:
        self.shell("mkdir target; mkfifo target/started target/finish")
        first = self.open(one="echo >target/started; cat target/finish")
        with ThreadPoolExecutor() as pool:
            running = pool.submit(first.run, [])
            self.shell("cat target/started")
            try:
                with first.binary.open() as binary:
                    self.open().run(["one"])
                    self.open(two="false").run([])
                    self.assertEqual(os.fstat(binary.fileno()).st_nlink, 1, "the binary was replaced while in use")
                self.expect("passed", "interrupted", "failed")
            finally:
                self.shell("echo >target/finish")
            running.result()
        self.expect("passed", "passed", "failed")
        self.assertEqual(self.shell("xargs <target/ran"), "release_files one two")

    def test_refusals_name_their_cause(self) -> None:
        qualification = self.open()
        self.assertRaisesRegex(CheckError, "no step 'three'", qualification.run, ["three"])
        qualification.run([])
        qualification.journal.write_text("[")
        self.assertRaisesRegex(CheckError, "damaged", qualification.results)


class Coverage(TestCase):
    source = (ROOT / "scripts/test").read_text()

    def test_every_step_and_release_is_listed(self) -> None:
        defined = set(re.findall(r"^step_(\w+)\(", self.source, re.MULTILINE)) - {"compose_record"}
        upgrades = {f"upgrade_from_{file.parent.name}" for file in ROOT.glob("tests/compatibility/*/commit")}
        self.assertCountEqual(run(ROOT / "scripts/test", "--list").split(), defined | upgrades)

    def test_every_check_has_a_step(self) -> None:
        checks = {file.name for file in ROOT.glob("scripts/checks/*") if file.is_file()}
        self.assertEqual(checks, set(re.findall(r"scripts/checks/([\w-]+)", self.source)))
