#!/usr/bin/env python3
"""Runs the workspace's tests from one queue, each in its own process and with a time limit.

Most tests wait for servers, so no fixed number of them keeps the CPUs busy without starving etcd. This runner starts
another test whenever the CPUs have time to spare. It never retries a test, and never counts a skipped test as passed.
"""

import argparse
import contextlib
import ctypes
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

from tiers import TIERS, TableError, TierTable

REPOSITORY = Path(__file__).resolve().parent.parent
TIER_TABLE = REPOSITORY / "tests/tiers.txt"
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
# The memory that one compiler may need, in MiB. The Makefile has the same figure.
COMPILER_MIB = 1800
PR_SET_CHILD_SUBREAPER = 36
# Debian and Ubuntu give this umask to a user who has a group of their own.
ORDINARY_UMASK = 0o002
NOBODY = 65534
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

    @property
    def path(self) -> str:
        """The name that the patterns in tests/tiers.txt match."""
        return self.name if self.suite == "it" else f"{'unit::' if self.is_unit else ''}{self.suite}::{self.name}"


@dataclass(frozen=True)
class Result:
    test: Test
    outcome: Outcome
    reason: str
    output: str
    started: float
    seconds: float
    # This list still grows while the processes that the test has left behind exit.
    cpu_times: list[float]

    @property
    def cpu_seconds(self) -> float:
        return sum(self.cpu_times)


class CpuMeter:
    """Adds up the CPU time of each test's session, including the processes that outlive their parents."""

    def __init__(self) -> None:
        self.sessions: dict[int, list[float]] = {}
        # The processes that the runner has started, as opposed to the orphans that it has adopted.
        self.children: dict[int, subprocess.Popen[bytes]] = {}

    @staticmethod
    def adopt_orphans() -> None:
        ctypes.CDLL(None).prctl(PR_SET_CHILD_SUBREAPER, ctypes.c_ulong(1))

    def watch(self, child: subprocess.Popen[bytes]) -> list[float]:
        """Returns the list that receives the CPU times of the child's session."""
        self.children[child.pid], self.sessions[child.pid] = child, []
        return self.sessions[child.pid]

    def reap(self) -> None:
        """Collects every process that has exited, and sets the exit codes of the runner's own children."""
        with contextlib.suppress(ChildProcessError):
            while ended := os.waitid(os.P_ALL, 0, os.WEXITED | os.WNOHANG | os.WNOWAIT):
                session = os.getsid(ended.si_pid)
                _, status, usage = os.wait4(ended.si_pid, 0)
                self.sessions.get(session, []).append(usage.ru_utime + usage.ru_stime)
                if (child := self.children.pop(ended.si_pid, None)) and child.returncode is None:
                    child.returncode = os.waitstatus_to_exitcode(status)


CPU_METER = CpuMeter()


def build_environment() -> dict[str, str]:
    """Returns the variables with which the Makefile runs cargo, so that the runner reuses what make has built."""
    cargo_home = Path(os.environ.get("CARGO_HOME") or Path.home() / ".cargo")
    jobs = subprocess.check_output([REPOSITORY / "packaging/jobs.sh", str(COMPILER_MIB)], text=True)
    return os.environ | {
        "PATH": f"{cargo_home / 'bin'}:{os.environ['PATH']}",
        "CARGO_TARGET_DIR": str(REPOSITORY / "target"),
        "CARGO_BUILD_JOBS": jobs.strip(),
    }


def build_and_list(cargo_args: Sequence[str]) -> Iterator[Test]:
    command = ["cargo", "test", "--locked", "--no-run", "--features=fault-injection", *cargo_args]
    command.append("--message-format=json-render-diagnostics")
    messages = subprocess.check_output(command, cwd=REPOSITORY, env=build_environment())

    for message in map(json.loads, messages.splitlines()):
        if message.get("executable") and message["profile"]["test"]:
            executable, target = message["executable"], message["target"]
            directory, ignored = Path(message["manifest_path"]).parent, list_names(executable, "--ignored")
            for name in list_names(executable):
                yield Test(target["name"], name, executable, directory, target["kind"] != ["test"], name in ignored)


def list_names(executable: str, *args: str) -> list[str]:
    listing = subprocess.check_output([executable, "--list", "--format=terse", *args], text=True)
    return re.findall(r"^(.*): test$", listing, re.MULTILINE)


def select(tests: Sequence[Test], options: argparse.Namespace) -> list[Test]:
    """Exits if a filter selects nothing, because a renamed test would otherwise drop out of a run unnoticed."""

    def matches(test: Test, text: str) -> bool:
        is_wanted = options.include_ignored or test.is_ignored == options.ignored
        return text == test.name or (is_wanted and text in test.name)

    tests = [test for test in tests if not any(text in test.name for text in options.skip)]
    selected: set[Test] = set()
    for text in options.filters or [""]:
        found = {test for test in tests if matches(test, text)}
        if not found:
            sys.exit(f"run_tests: no test matches '{text}'")
        selected |= found
    return [test for test in tests if test in selected]


def start_order(test: Test, table: TierTable) -> tuple[bool, bool, bool, str]:
    """Long tests start early, so that a run does not end with one of them on an idle machine."""
    is_serial = any(group.match(str(test)) for group in SERIAL_GROUPS)
    return not is_serial, not table.is_long(test.path), test.is_unit, str(test)


def names_integration_module(text: str) -> bool:
    module, separator, _ = text.partition("::")
    return bool(module and separator) and any(path.stem == module for path in (REPOSITORY / "tests/it").iterdir())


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
    def __init__(self, test: Test, as_ordinary_user: bool) -> None:
        self.test = test

        environment = dict(os.environ)
        if ON_DISK.match(str(test)):
            environment["TMPDIR"] = DISK_DIR

        user = NOBODY if as_ordinary_user and os.geteuid() == 0 else None
        if user is not None:
            environment["HOME"] = "/nonexistent"

        # A pipe would stay open for as long as any process that the test has left behind.
        self.output = tempfile.TemporaryFile()
        self.started = time.monotonic()
        self.process = subprocess.Popen(
            # With more than one thread, the harness does not print the test's name in front of its first line.
            [test.executable, test.name, "--exact", "--include-ignored", "--nocapture", "--test-threads=2"],
            cwd=test.directory,
            env=environment,
            user=user,
            group=user,
            extra_groups=None if user is None else [],
            umask=ORDINARY_UMASK if as_ordinary_user else -1,
            stdin=subprocess.DEVNULL,
            stdout=self.output,
            stderr=subprocess.STDOUT,
            start_new_session=True,
        )
        self.cpu_times = CPU_METER.watch(self.process)

    def poll(self, options: argparse.Namespace) -> Result | None:
        seconds = time.monotonic() - self.started
        CPU_METER.reap()
        has_ended = self.process.returncode is not None
        if has_ended:
            # A test that has crashed cannot stop its servers.
            self.signal_group(signal.SIGTERM)
        elif seconds > options.time_limit:
            kill([self])
        else:
            return None
        with self.output:
            self.output.seek(0)
            output = self.output.read().decode(errors="replace")
        outcome, reason = Outcome.FAILED, f"killed at the time limit of {options.time_limit:g} s"
        if has_ended:
            outcome, reason = judge(self.process.returncode, output, options.forbid_skips)
        return Result(self.test, outcome, reason, output, self.started, seconds, self.cpu_times)

    def signal_group(self, number: int) -> bool:
        """Returns whether any process of the test was left to receive the signal."""
        CPU_METER.reap()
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
        CPU_METER.watch(self.process)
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
    CPU_METER.adopt_orphans()
    try:
        while queue or running:
            slots = min(options.jobs, max(MIN_JOBS, len(running) + meter.has_room()))
            while len(running) < slots:
                busy = [group for group in SERIAL_GROUPS if any(group.match(str(job.test)) for job in running)]
                test = next((test for test in queue if not any(group.match(str(test)) for group in busy)), None)
                if test is None:
                    break
                queue.remove(test)
                running.append(RunningTest(test, options.ordinary_user))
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
    print(f"\nThe tests used {sum(result.cpu_seconds for result in results):.0f} s of CPU time.")
    print("The slowest tests (target/test-times.tsv has all times):")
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
    # Without this variable, a test that cannot run fails, because Rust's own harness would count it as passed.
    os.environ["QUORATE_TEST_REPORTS_SKIPS"] = "1"
    # Dozens of etcd processes share the CPUs, so their threads would mostly spin and wake each other.
    os.environ.setdefault("GOMAXPROCS", "1")
    os.environ.setdefault("GOGC", "400")
    fits_in_memory = (
        "TMPDIR" not in os.environ
        and os.access(MEMORY_DIR, os.W_OK)
        and shutil.disk_usage(MEMORY_DIR).free >= MIN_MEMORY_BYTES
        and not os.statvfs(MEMORY_DIR).f_flag & os.ST_NOEXEC
    )
    if not fits_in_memory and "TMPDIR" not in os.environ:
        print(f"The tests use the disk, because {MEMORY_DIR} is too small, not writable or mounted with noexec.")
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
    add("--tier", choices=TIERS, help="check tests/tiers.txt, and run this tier and the tiers below it")
    add("--check", action="store_true", help="only check tests/tiers.txt")
    add("--skip", action="append", default=[], metavar="FILTER", help="leave out the tests that match")
    add("--ignored", action="store_true", help="run only the ignored tests")
    add("--include-ignored", action="store_true", help="also run the ignored tests")
    add("--lib", dest="cargo", action="append_const", const="--lib", default=[], help="build only the unit tests")
    add("--test", dest="cargo", action="append", type="--test={}".format, metavar="NAME", help="build only this crate")
    add("--release", dest="cargo", action="append_const", const="--release", help="use the release profile")
    add("--jobs", type=int, default=MAX_JOBS, help="the most tests that run at once (default: %(default)s)")
    add("--time-limit", type=float, default=900, metavar="SECONDS", help="for each test (default: %(default)s)")
    add("--forbid-skips", action="store_true", help="fail a skipped test, unless it lacks something optional")
    add("--ordinary-user", action="store_true", help="run the tests with umask 002, and as nobody instead of root")
    add("--meanwhile", metavar="COMMAND", help="also run this at the lowest priority, and fail if it fails")
    add("--show-output", action="store_true", help="also print the output of the tests that pass")
    options = parser.parse_intermixed_args(args)
    if options.jobs < 1:
        parser.error("--jobs must be at least 1")
    if options.tier or options.check:
        if options.cargo:
            parser.error("--tier and --check need all test executables, so omit --lib, --test and --release")
    elif not options.cargo and options.filters and all(map(names_integration_module, options.filters)):
        options.cargo = ["--test=it"]
    return options


def main() -> int:
    options = parse_options(sys.argv[1:])
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, lambda number, _: sys.exit(128 + number))
    try:
        table = TierTable.read(TIER_TABLE)
        tests = list(build_and_list(options.cargo))
        if options.check or options.tier:
            table.check([test.path for test in tests if not test.is_ignored])
    except (subprocess.CalledProcessError, TableError) as error:
        sys.exit(f"run_tests: {error}")
    if options.check:
        return 0

    in_tier = [test for test in tests if not options.tier or table.includes(options.tier, test.path)]
    selected = select(in_tier, options)
    selected.sort(key=lambda test: start_order(test, table))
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
