"""Tests what the Makefile and the setup decide before anything is compiled. Stubs replace the programs that install."""

import os
import shutil
import subprocess
import tempfile
import unittest
from pathlib import Path

REPOSITORY = Path(__file__).resolve().parent.parent
NOBODY = 65534
# The files that the Makefile and the setup read.
COPIED = ["Makefile", "Cargo.toml", "packaging/setup.sh", "packaging/jobs.sh", "packaging/etcd.lock"]
COPIED += ["scripts/etcd-for-data.sh", ".python-version"]
# The programs that the quick build and the quick tests need.
PROGRAMS = ["cc", "curl", "git", "objcopy", "zstd", "unzip", "protoc", "age", "cargo"]


class BuildTest(unittest.TestCase):
    def setUp(self) -> None:
        directory = tempfile.TemporaryDirectory()
        self.addCleanup(directory.cleanup)
        self.directory = Path(directory.name)
        self.directory.chmod(0o777)

        self.clone = self.directory / "clone"
        for name in COPIED:
            (self.clone / name).parent.mkdir(parents=True, exist_ok=True)
            shutil.copy(REPOSITORY / name, self.clone / name)

        for program in PROGRAMS:
            self.stub(program, "true")
        self.stub("rustc", "echo rustc 1.999.0")
        self.stub("python3", "echo 3.999.0")
        self.stub("sudo", "exit 1")
        self.stub("apt-get", "exit 1")

    def write(self, name: str, text: str) -> Path:
        path = self.directory / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text)
        return path

    def stub(self, program: str, script: str) -> None:
        self.write(f"bin/{program}", f"#!/bin/sh\n{script}\n").chmod(0o755)

    def run_as_user(self, *command: str, **variables: str) -> tuple[int, str]:
        """Returns the exit code and the output."""
        environment = {"PATH": f"{self.directory}/bin:/usr/bin:/bin", "HOME": str(self.directory), **variables}
        done = subprocess.run(
            command,
            cwd=self.clone,
            env=environment,
            user=NOBODY if os.geteuid() == 0 else None,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            timeout=120,
            check=False,
        )
        return done.returncode, done.stdout

    def plan(self, *args: str, **variables: str) -> str:
        """Returns the commands that make would run."""
        code, output = self.run_as_user("make", "--dry-run", *args, **variables)
        self.assertEqual(code, 0, output)
        return output

    def built_etcds(self, *args: str) -> list[str]:
        lines = self.plan(*args).splitlines()
        return [line.split("-etcd.sh ")[1].split()[0] for line in lines if "-etcd.sh " in line]

    def assert_refused(self, result: tuple[int, str], *facts: str) -> None:
        self.assertNotEqual(result[0], 0, result[1])
        for fact in facts:
            self.assertIn(fact, result[1])

    def pin(self, *versions: str) -> None:
        self.write("clone/packaging/etcd.lock", "".join(f"go.etcd.io/etcd/server/v3 v{one} h1:x\n" for one in versions))

    def test_run_and_test_build_only_the_etcd_of_new_clusters(self) -> None:
        self.pin("3.10.1", "3.6.18", "3.5.37")

        self.assertEqual(self.built_etcds("run"), ["3.6"])
        self.assertEqual(self.built_etcds("test"), ["3.6"])
        self.assertEqual(self.built_etcds("test", "QUORATE_TEST_ETCD=3.10"), ["3.10"])

    def test_build_and_release_embed_every_pinned_etcd(self) -> None:
        self.pin("3.7.5", "3.6.18", "3.5.37")

        self.assertEqual(self.built_etcds("build"), ["3.5", "3.6", "3.7"])
        self.assertIn("target/etcd/3.5 19 target/etcd/3.6 target/etcd/3.7\n", self.plan("build"))
        self.assertIn("build.sh target/publish 3.5 3.6 3.7\n", self.plan("release"))

    def test_run_also_builds_the_etcd_that_existing_data_needs(self) -> None:
        self.pin("3.5.37", "3.6.18", "3.7.5")
        self.write("clone/data/server/db/etcd/member/snap/db", "")

        for recorded, expected in [
            ('"3.4.23"', ["3.4"]),
            ('"3.5.37"', ["3.5", "3.6"]),
            ("null", ["3.5", "3.6"]),
            ('"3.6.2"', ["3.6"]),
            ('"3.7.1"', ["3.7"]),
        ]:
            self.write("clone/data/server/cluster.json", f'{{\n  "etcd_version": {recorded},\n}}')
            self.assertEqual(sorted(self.built_etcds("run")), expected, recorded)

    def test_run_refuses_an_incomplete_etcd_directory(self) -> None:
        etcd = self.write("own/etcd", "the user's build")
        etcd.chmod(0o755)

        self.assert_refused(self.run_as_user("make", "run", f"EMBED={etcd.parent}"), "etcdctl", str(etcd.parent))
        self.assertEqual(etcd.read_text(), "the user's build")

    def test_run_has_no_fault_injection(self) -> None:
        self.assertNotIn("fault-injection", self.plan("run"))

    def test_other_system_gets_a_container_command(self) -> None:
        self.stub("uname", "echo Darwin")

        self.assert_refused(self.run_as_user("make", "test", "ALL=1"), "docker run", "make test ALL=1 \n")
        self.assertEqual(self.run_as_user("make", "help")[0], 0)

    def test_user_who_cannot_install_a_package_gets_the_command_for_root(self) -> None:
        self.stub("protoc", "exit 1")

        self.assert_refused(self.run_as_user("make", "run"), "apt-get install libprotobuf-dev")

    def test_old_rust_is_overridden_for_the_clone_only(self) -> None:
        self.stub("rustc", 'if [ -e "$HOME/calls" ]; then echo rustc 1.999.0; else echo rustc 1.63.0; fi')
        self.stub("rustup", 'echo "$1 $2" >>"$HOME/calls"')
        self.stub("curl", "exit 1")

        code, output = self.run_as_user("packaging/setup.sh", "run")
        self.assertEqual(code, 0, output)
        self.assertEqual((self.directory / "calls").read_text(), "toolchain install\noverride set\n")

    def test_old_python_is_replaced_for_the_clone_only(self) -> None:
        self.clone.chmod(0o777)
        self.stub("python3", "echo 3.9.2")
        self.stub("uv", "exit 1")
        self.assertEqual(self.run_as_user("make", "setup")[0], 0)
        self.assert_refused(self.run_as_user("make", "setup-quick-test"), "cannot install Python")

        self.stub("new-python", "echo 3.999.0")
        self.stub("uv", 'install -D "$HOME/bin/new-python" "$UV_PYTHON_BIN_DIR/python3"')
        code, output = self.run_as_user("make", "--eval", "version: setup-quick-test; @python3 -V", "version")
        self.assertEqual(code, 0, output)
        self.assertIn("3.999.0", output)

    def test_path_with_a_space_is_refused_only_where_it_cannot_work(self) -> None:
        self.clone = self.clone.rename(self.directory / "my clone")

        self.assertEqual(self.run_as_user("make", "setup")[0], 0)
        for target in ["build", "dist", "image", "release", "bench", "proof", "test-ci", "soak-faults"]:
            with self.subTest(target):
                self.assert_refused(self.run_as_user("make", target), "space", str(self.clone))

    def test_machine_with_too_little_memory_is_refused(self) -> None:
        self.write("system/proc/meminfo", "MemTotal: 1000000 kB\nSwapTotal: 1000000 kB\n")
        root = str(self.directory / "system")

        self.assertEqual(self.run_as_user("make", "setup", QUORATE_TEST_SYSTEM_ROOT=root)[0], 0)
        self.assert_refused(self.run_as_user("make", "dist", QUORATE_TEST_SYSTEM_ROOT=root), "1953 MiB")

    def test_unknown_etcd_for_the_tests_is_refused(self) -> None:
        for version in ["v3.5", "3.5 3.6", "3.6.18", "3.9"]:
            self.assert_refused(self.run_as_user("make", "test", f"QUORATE_TEST_ETCD={version}"), "minor version")

    def test_cargo_target_dir_is_replaced(self) -> None:
        self.stub("cargo", 'echo "in $CARGO_TARGET_DIR"')

        self.assertIn(f"in {self.clone}/target\n", self.run_as_user("make", "clean", CARGO_TARGET_DIR="/elsewhere")[1])

    def test_number_of_jobs_follows_the_memory(self) -> None:
        self.stub("nproc", "echo 8")
        self.write("system/proc/self/cgroup", "0::/user/session\n")
        self.write("system/sys/fs/cgroup/user/session/memory.max", "max\n")
        root = str(self.directory / "system")

        for machine_gib, limit, expected in [(1, "max", 1), (4, "max", 2), (64, "max", 8), (64, str(6 << 30), 3)]:
            self.write("system/proc/meminfo", f"MemTotal: {machine_gib << 20} kB\n")
            self.write("system/sys/fs/cgroup/user/memory.max", f"{limit}\n")
            result = self.run_as_user("packaging/jobs.sh", "2048", QUORATE_TEST_SYSTEM_ROOT=root)
            self.assertEqual(result, (0, f"{expected}\n"))

        self.assertEqual(self.run_as_user("packaging/jobs.sh", "2048", CARGO_BUILD_JOBS="5"), (0, "5\n"))

    def test_weekly_runs_have_the_disasters_on_each_pinned_etcd(self) -> None:
        self.pin("3.5.37", "3.6.18")
        runs = self.run_as_user("make", "--silent", "list-weekly")[1].splitlines()

        self.assertEqual(
            [run for run in runs if run.startswith("soak-faults")],
            ["soak-faults QUORATE_TEST_ETCD=3.5", "soak-faults QUORATE_TEST_ETCD=3.6"],
        )
        self.assertLessEqual({"soak-robustness", "proof", "fuzz"}, set(runs))
