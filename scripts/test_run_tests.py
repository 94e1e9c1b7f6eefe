"""Tests the runner on shell scripts that behave like test executables."""

import contextlib
import tempfile
import unittest
from pathlib import Path

from run_tests import BackgroundCommand, Outcome, Result, Test, parse_options, run, select

PASS = "echo 'test result: ok. 1 passed; 0 failed'"


class RunnerTest(unittest.TestCase):
    def setUp(self) -> None:
        directory = tempfile.TemporaryDirectory()
        self.addCleanup(directory.cleanup)
        self.directory = Path(directory.name)

    def run_script(self, script: str, *args: str, names: tuple[str, ...] = ("a",)) -> list[Result]:
        executable = self.directory / "suite"
        executable.write_text(f"#!/bin/sh\n{script}\n")
        executable.chmod(0o755)
        return list(run([Test("it", name, str(executable), self.directory) for name in names], parse_options(args)))

    def test_only_a_test_that_ran_to_its_end_passes(self) -> None:
        required, optional = "echo 'SKIPPED: no moto'", "echo 'SKIPPED (optional): no netem'"
        for script, usual, strict in [
            (PASS, Outcome.PASSED, Outcome.PASSED),
            (f"{required}; {PASS}", Outcome.SKIPPED, Outcome.FAILED),
            (f"{optional}; {PASS}", Outcome.SKIPPED, Outcome.SKIPPED),
            (f"{optional}; {required}; {PASS}", Outcome.SKIPPED, Outcome.FAILED),
            (f"{optional}; exit 101", Outcome.FAILED, Outcome.FAILED),
            (f"{PASS}; kill -9 $$", Outcome.FAILED, Outcome.FAILED),
            ("echo 'test result: ok. 0 passed; 0 failed'", Outcome.FAILED, Outcome.FAILED),
        ]:
            with self.subTest(script):
                self.assertEqual(self.run_script(script)[0].outcome, usual)
                self.assertEqual(self.run_script(script, "--forbid-skips")[0].outcome, strict)

    def test_ordinary_user_is_not_root_and_has_umask_002(self) -> None:
        self.directory.chmod(0o755)
        [result] = self.run_script(f"id -u; umask; {PASS}", "--ordinary-user")

        user, umask = result.output.split()[:2]
        self.assertNotEqual(user, "0")
        self.assertEqual(umask, "0002")

    def test_hanging_test_is_killed_with_its_children(self) -> None:
        [result] = self.run_script(f"trap wait TERM; sleep 600 & echo $!; {PASS}; wait", "--time-limit=2")
        self.assertEqual(result.outcome, Outcome.FAILED)
        self.assertFalse(Path("/proc", result.output.split()[0]).exists())

    def test_serial_tests_wait_in_the_queue_and_not_on_their_own_time(self) -> None:
        script = f"mkdir lock && sleep 0.2 && rmdir lock && {PASS}"
        first, second = self.run_script(script, names=("install::a", "install::b"))
        self.assertEqual([first.outcome, second.outcome], [Outcome.PASSED] * 2)
        self.assertGreaterEqual(second.started, first.started + first.seconds)

    def test_background_command_has_the_lowest_priority_and_reports_a_failure(self) -> None:
        for command, expected in [("nice", None), ("nice; false", "19\n"), ("false", "")]:
            with contextlib.closing(BackgroundCommand(command)) as background:
                self.assertEqual(background.wait(), expected)

    def test_successful_background_command_reports_what_it_skipped(self) -> None:
        with contextlib.closing(BackgroundCommand("echo fine; echo 'lint: SKIPPED advisories' >&2")) as background:
            self.assertIsNone(background.wait())
            self.assertEqual(background.skipped_lines(), ["lint: SKIPPED advisories"])

    def test_filters_select_tests_and_must_match(self) -> None:
        tests = [
            Test("it", "save::v3_4", "", self.directory, is_ignored=True),
            Test("it", "save::v3_5", "", self.directory),
            Test("plan", "retention", "", self.directory, is_unit=True),
        ]
        for args, names in [
            ("", "save::v3_5 retention"),
            ("save::", "save::v3_5"),
            ("save::v3_4", "save::v3_4"),
            ("--ignored", "save::v3_4"),
            ("--include-ignored --skip v3_5", "save::v3_4 retention"),
        ]:
            self.assertEqual([test.name for test in select(tests, parse_options(args.split()))], names.split())
        self.assertRaises(SystemExit, select, tests, parse_options(["save::", "renamed"]))

    def test_name_of_an_integration_module_builds_only_that_executable(self) -> None:
        for args, cargo in [
            ("launch::start:: pages::", ["--test=it"]),
            ("launch:: retention", []),
            ("restore", []),
            ("--lib restore::", ["--lib"]),
            ("--tier ci launch::", []),
        ]:
            self.assertEqual(parse_options(args.split()).cargo, cargo, args)

    def test_cpu_time_includes_orphans(self) -> None:
        (self.directory / "spin.py").write_text("import time\nwhile time.process_time() < 0.3: pass")
        [result] = self.run_script(f"pid=$(python3 spin.py & echo $!); while kill -0 $pid; do sleep 0.1; done; {PASS}")
        self.assertGreater(result.cpu_seconds, 0.25)

    def test_background_command_that_fails_during_the_tests_is_reported(self) -> None:
        with contextlib.closing(BackgroundCommand("false")) as background:
            self.run_script(f"while kill -0 {background.process.pid}; do sleep 0.1; done; {PASS}")
            self.assertEqual(background.wait(), "")
