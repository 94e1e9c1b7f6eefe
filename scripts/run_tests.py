#!/usr/bin/env python3
"""Runs the workspace's tests from one queue, each in its own process and with a time limit.

Most tests wait for servers, so no fixed number of them keeps the CPUs busy without starving etcd. This runner starts
another test whenever the CPUs have time to spare. It never retries a test, and never counts a skipped test as passed.
"""

from __future__ import annotations

import argparse
import contextlib
import json
import os
import re
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from enum import Enum
from pathlib import Path

REPOSITORY = Path(__file__).resolve().parent.parent
CPUS = len(os.sched_getaffinity(0))
MIN_JOBS = min(2 * CPUS, 8)
MAX_JOBS = min(6 * CPUS, 32)
# Another test starts if the CPUs were idle for this share of the last IDLE_INTERVAL seconds.
MIN_IDLE_SHARE = 0.2
IDLE_INTERVAL = 0.5
POLL_INTERVAL = 0.02
# The seconds for which the processes of a killed test may clean up.
CLEANUP_TIMEOUT = 40
# The seconds for which the command in --meanwhile may continue after the last test.
BACKGROUND_TIMEOUT = 1800
# These tests are about disks, or hide /dev behind their own mounts. The other tests keep their files in memory.
ON_DISK = re.compile(r"containers |quorate_base |it (install::|launch::(faults|health)::|restore::(places|syscalls)::)")
DISK_DIR = tempfile.gettempdir()
MEMORY_DIR = Path("/dev/shm")
MIN_MEMORY_BYTES = 6 << 30
# The tests that match one of these patterns boot whole systems, so they run one at a time.
SERIAL_GROUPS = [re.compile(r"it install::"), re.compile(r"containers (?!chart::)")]
# The lines that tests/it/kit/skip.rs prints.
SKIP_LINE = re.compile(r"^SKIPPED( \(optional\))?: (.*)$", re.MULTILINE)


class Outcome(Enum):
    PASSED = "passed"
    FAILED = "failed"
    SKIPPED = "skipped"


@dataclass(frozen=True)
class Test:
    # The name of the library or of the integration test crate.
    suite: str
    name: str
    executable: str
    directory: Path
    is_unit: bool = False
    is_ignored: bool = False

    def __str__(self) -> str:
        return f"{self.suite} {self.name}"


@dataclass(frozen=True)
class Result:
    test: Test
    outcome: Outcome
    reason: str
    output: str
    started: float
    seconds: float
    cpu_seconds: float


def build_and_list(cargo_args: Sequence[str]) -> Iterator[Test]:
    command = ["cargo", "test", "--locked", "--no-run", "--features=fault-injection", *cargo_args]
    messages = subprocess.check_output([*command, "--message-format=json-render-diagnostics"], cwd=REPOSITORY)
    for message in map(json.loads, messages.splitlines()):
        if message.get("executable") and message["profile"]["test"]:
            executable, target = message["executable"], message["target"]
            directory, ignored = Path(message["manifest_path"]).parent, list_names(executable, "--ignored")
            for name in list_names(executable):
                yield Test(target["name"], name, executable, directory, target["kind"] != ["test"], name in ignored)


def list_names(executable: str, *args: str) -> list[str]:
    listing = subprocess.check_output([executable, "--list", "--format=terse", *args], text=True)
    return re.findall(r"^(.*): test$", listing, re.MULTILINE)


def read_filters(path: Path) -> list[str]:
    lines = (line.strip() for line in path.read_text(encoding="utf-8-sig").splitlines())
    return [line for line in lines if line and not line.startswith("#")]


def select(tests: Sequence[Test], options: argparse.Namespace) -> list[Test]:
    """Exits if a filter selects nothing, because a renamed test would otherwise drop out of a run unnoticed."""

    def matches(test: Test, text: str) -> bool:
        is_wanted = options.include_ignored or test.is_ignored == options.ignored
        return text == test.name or (is_wanted and text in test.name)

    tests = [test for test in tests if not any(text in test.name for text in options.skip)]
    selected = {test for test in tests if options.unit and test.is_unit and not test.is_ignored}
    for text in options.filters or [""]:
        found = {test for test in tests if matches(test, text)}
        if not found:
            sys.exit(f"run_tests: no test matches '{text}'")
        selected |= found
    return [test for test in tests if test in selected]


def judge(exit_code: int, output: str, forbid_skips: bool) -> tuple[Outcome, str]:
    if exit_code != 0:
        panic = re.search(r"panicked at (.*\n.*)", output)
        return Outcome.FAILED, panic[1].replace("\n", " ")[:900] if panic else f"exit code {exit_code}"
    if "test result: ok. 1 passed" not in output:
        return Outcome.FAILED, "the process exited without finishing the test"
    skips = SKIP_LINE.findall(output)
    required = [reason for optional, reason in skips if not optional]
    if required and forbid_skips:
        return Outcome.FAILED, f"the test may not be skipped, but {required[0]}"
    return (Outcome.SKIPPED, skips[0][1]) if skips else (Outcome.PASSED, "")


class RunningTest:
    def __init__(self, test: Test) -> None:
        self.test = test
        # A pipe would stay open for as long as any process that the test has left behind.
        self.output = tempfile.TemporaryFile()
        self.started = time.monotonic()
        self.process = subprocess.Popen(
            # With more than one thread, the harness does not print the test's name in front of its first line.
            [test.executable, test.name, "--exact", "--include-ignored", "--nocapture", "--test-threads=2"],
            cwd=test.directory,
            env={**os.environ, "TMPDIR": DISK_DIR} if ON_DISK.match(str(test)) else None,
            stdin=subprocess.DEVNULL,
            stdout=self.output,
            stderr=subprocess.STDOUT,
            start_new_session=True,
        )

    def poll(self, options: argparse.Namespace) -> Result | None:
        seconds = time.monotonic() - self.started
        pid, status, usage = os.wait4(self.process.pid, os.WNOHANG)
        if pid:
            self.process.returncode = os.waitstatus_to_exitcode(status)
            # A test that has crashed cannot stop its servers.
            self.signal_group(signal.SIGTERM)
        elif seconds > options.time_limit:
            kill([self])
        else:
            return None
        with self.output:
            self.output.seek(0)
            output = self.output.read().decode(errors="replace")
        if not pid:
            reason = f"killed at the time limit of {options.time_limit:g} s"
            return Result(self.test, Outcome.FAILED, reason, output, self.started, seconds, 0)
        outcome, reason = judge(self.process.returncode, output, options.forbid_skips)
        return Result(self.test, outcome, reason, output, self.started, seconds, usage.ru_utime + usage.ru_stime)

    def signal_group(self, number: int) -> bool:
        """Returns whether any process of the test was left to receive the signal."""
        self.process.poll()
        with contextlib.suppress(ProcessLookupError):
            os.killpg(self.process.pid, number)
            return True
        return False


def kill(running: Sequence[RunningTest]) -> None:
    deadline = time.monotonic() + CLEANUP_TIMEOUT
    left = [job for job in running if job.signal_group(signal.SIGTERM)]
    while left and time.monotonic() < deadline:
        time.sleep(POLL_INTERVAL)
        left = [job for job in left if job.signal_group(0)]
    for job in left:
        job.signal_group(signal.SIGKILL)


class BackgroundCommand:
    """A shell command that only gets the CPU time that the tests leave unused."""

    def __init__(self, command: str) -> None:
        self.command, self.output = command, tempfile.TemporaryFile()
        self.process = subprocess.Popen(
            ["nice", "-n19", "sh", "-c", command],
            stdin=subprocess.DEVNULL,
            stdout=self.output,
            stderr=subprocess.STDOUT,
            start_new_session=True,
        )
        # If the kernel groups processes by session, a nice value only counts within the session. See sched(7).
        with contextlib.suppress(OSError):
            Path(f"/proc/{self.process.pid}/autogroup").write_text("19")

    def is_running(self) -> bool:
        return self.process.poll() is None

    def wait(self) -> str | None:
        """Returns the command's output if it has failed."""
        with contextlib.suppress(subprocess.TimeoutExpired):
            if self.process.wait(BACKGROUND_TIMEOUT) == 0:
                return None
        return self.read_output()

    def read_output(self) -> str:
        self.output.seek(0)
        return self.output.read().decode(errors="replace")

    def skipped_lines(self) -> list[str]:
        return [line for line in self.read_output().splitlines() if "SKIPPED" in line]

    def close(self) -> None:
        if self.is_running():
            os.killpg(self.process.pid, signal.SIGKILL)
            self.process.wait()
        self.output.close()


class IdleMeter:
    def __init__(self, background: BackgroundCommand | None) -> None:
        self.background = background
        self.since, self.ticks = time.monotonic(), self.read_ticks()

    @staticmethod
    def read_ticks() -> Counter[str]:
        own = {f"cpu{number}" for number in os.sched_getaffinity(0)}
        rows = (line.split() for line in Path("/proc/stat").read_text().splitlines())
        return sum((Counter(nice=int(row[2]), idle=int(row[4])) for row in rows if row[0] in own), Counter())

    def has_room(self) -> bool:
        """Returns true at most once in each interval, so that the load of a new test shows before the next starts."""
        elapsed = time.monotonic() - self.since
        if elapsed < IDLE_INTERVAL:
            return False
        before, self.since, self.ticks = self.ticks, time.monotonic(), self.read_ticks()
        spent = self.ticks - before
        spare = spent["idle"] + (spent["nice"] if self.background and self.background.is_running() else 0)
        return spare / os.sysconf("SC_CLK_TCK") >= MIN_IDLE_SHARE * elapsed * CPUS


def run(
    tests: Sequence[Test], options: argparse.Namespace, background: BackgroundCommand | None = None
) -> Iterator[Result]:
    queue, meter = list(tests), IdleMeter(background)
    running: list[RunningTest] = []
    try:
        while queue or running:
            slots = min(options.jobs, max(MIN_JOBS, len(running) + meter.has_room()))
            while len(running) < slots:
                busy = [group for group in SERIAL_GROUPS if any(group.match(str(job.test)) for job in running)]
                test = next((test for test in queue if not any(group.match(str(test)) for group in busy)), None)
                if test is None:
                    break
                queue.remove(test)
                running.append(RunningTest(test))
            time.sleep(POLL_INTERVAL)
            for job in list(running):
                if result := job.poll(options):
                    running.remove(job)
                    yield result
    finally:
        kill(running)


def report(results: Sequence[Result], left_out: int) -> None:
    begun = min(result.started for result in results)
    (REPOSITORY / "target").mkdir(exist_ok=True)
    with (REPOSITORY / "target/test-times.tsv").open("w") as times:
        print("queued\tseconds\tcpu_seconds\toutcome\ttest", file=times)
        for result in results:
            figures = f"{result.started - begun:.1f}\t{result.seconds:.1f}\t{result.cpu_seconds:.1f}"
            print(f"{figures}\t{result.outcome.value}\t{result.test}", file=times)
    print("\nThe slowest tests (target/test-times.tsv has all times):")
    for result in sorted(results, key=lambda result: -result.seconds)[:10]:
        print(f"{result.seconds:6.0f} s, {result.cpu_seconds:3.0f} s of CPU  {result.test}")
    for outcome in (Outcome.SKIPPED, Outcome.FAILED):
        for result in results:
            if result.outcome is outcome:
                print(f"{outcome.name}: {result.test}: {result.reason}")
    counts = Counter(result.outcome for result in results)
    totals = "; ".join(f"{counts[outcome]} {outcome.value}" for outcome in Outcome)
    verdict = "FAILED" if counts[Outcome.FAILED] else "ok"
    print(f"\ntest result: {verdict}. {totals}; {left_out} filtered out; finished in {time.monotonic() - begun:.0f}s")
    sys.stdout.flush()


@contextlib.contextmanager
def test_environment() -> Iterator[None]:
    """Sets the variables that the tests inherit, and removes whatever the tests leave in their temporary directory."""
    # `cargo test` gets the same seed from .cargo/config.toml.
    os.environ.setdefault("PROPTEST_RNG_SEED", "17")
    # Dozens of etcd processes share the CPUs, so their threads would mostly spin and wake each other.
    os.environ.setdefault("GOMAXPROCS", "1")
    os.environ.setdefault("GOGC", "400")
    fits_in_memory = (
        "TMPDIR" not in os.environ
        and os.access(MEMORY_DIR, os.W_OK)
        and shutil.disk_usage(MEMORY_DIR).free >= MIN_MEMORY_BYTES
        and not os.statvfs(MEMORY_DIR).f_flag & os.ST_NOEXEC
    )
    # The name is short, because the path of a Unix socket is limited to 107 bytes.
    directory = os.environ["TMPDIR"] = tempfile.mkdtemp(prefix="q", dir=MEMORY_DIR if fits_in_memory else None)
    # Some tests run programs as other users.
    os.chmod(directory, 0o1777)
    try:
        yield
    finally:
        subprocess.run(["rm", "-rf", "--one-file-system", directory], check=False)


def parse_options(args: Sequence[str]) -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    add = parser.add_argument
    add("filters", nargs="*", metavar="FILTER", help="a part of a name; a whole name also selects an ignored test")
    add("--filters-from", type=Path, metavar="FILE", help="read further filters from a file")
    add("--skip", action="append", default=[], metavar="FILTER", help="leave out the tests that match")
    add("--unit", action="store_true", help="also run the unit tests that match no filter")
    add("--ignored", action="store_true", help="run only the ignored tests")
    add("--include-ignored", action="store_true", help="also run the ignored tests")
    add("--lib", dest="cargo", action="append_const", const="--lib", default=[], help="build only the unit tests")
    add("--test", dest="cargo", action="append", type="--test={}".format, metavar="NAME", help="build only this crate")
    add("--release", dest="cargo", action="append_const", const="--release", help="use the release profile")
    add("--jobs", type=int, default=MAX_JOBS, help="the most tests that run at once (default: %(default)s)")
    add("--time-limit", type=float, default=900, metavar="SECONDS", help="for each test (default: %(default)s)")
    add("--forbid-skips", action="store_true", help="fail a skipped test, unless it lacks something optional")
    add("--meanwhile", metavar="COMMAND", help="also run this at the lowest priority, and fail if it fails")
    add("--show-output", action="store_true", help="also print the output of the tests that pass")
    options = parser.parse_intermixed_args(args)
    if options.jobs < 1:
        parser.error("--jobs must be at least 1")
    if options.filters_from:
        options.filters += read_filters(options.filters_from)
    return options


def main() -> int:
    options = parse_options(sys.argv[1:])
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, lambda number, _: sys.exit(128 + number))
    try:
        tests = list(build_and_list(options.cargo))
    except subprocess.CalledProcessError as error:
        sys.exit(f"run_tests: {error}")
    slow = read_filters(REPOSITORY / "tests/slow.txt")
    selected = select(tests, options)
    selected.sort(key=lambda test: (not any(text in str(test) for text in slow), test.is_unit, str(test)))
    print(f"running {len(selected)} tests", flush=True)
    results = []
    with contextlib.ExitStack() as cleanup:
        background = None
        if options.meanwhile:
            background = cleanup.enter_context(contextlib.closing(BackgroundCommand(options.meanwhile)))
        cleanup.enter_context(test_environment())
        for result in run(selected, options, background):
            results.append(result)
            word = "ok" if result.outcome is Outcome.PASSED else result.outcome.name
            print(f"test {result.test.suite}::{result.test.name} ... {word} <{result.seconds:.1f}s>", flush=True)
            if result.outcome is Outcome.FAILED or options.show_output:
                print(result.output, flush=True)
        report(results, len(tests) - len(selected))
        if background and (output := background.wait()) is not None:
            print(f"{output}\nFAILED: {background.command}")
            return 1
        for line in background.skipped_lines() if background else []:
            print(line)
    return int(any(result.outcome is Outcome.FAILED for result in results))


if __name__ == "__main__":
    sys.exit(main())
