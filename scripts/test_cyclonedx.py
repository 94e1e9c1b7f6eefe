"""Tests the conversion of a release's list of dependencies to CycloneDX."""

import json
import os
import subprocess
import sys
import unittest
from pathlib import Path

SCRIPT = Path(__file__).resolve().parent.parent / "packaging/release/cyclonedx.py"
HEADER = "source\tname\tversion\tlicense\n"


def convert(*rows: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        [sys.executable, SCRIPT, "1.2.3"],
        input=HEADER + "".join(f"{row}\n" for row in rows),
        env={**os.environ, "SOURCE_DATE_EPOCH": "86400"},
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
    )


class CycloneDxTest(unittest.TestCase):
    def test_each_source_gets_its_package_url(self) -> None:
        urls = {
            "cargo\tzstd-sys\tv2.1.2+zstd.1.5.7\tMIT": "pkg:cargo/zstd-sys@2.1.2%2Bzstd.1.5.7",
            "go\tgo.etcd.io/etcd/server/v3\tv3.6.18\t": "pkg:golang/go.etcd.io/etcd/server/v3@v3.6.18",
            "go\tgo.etcd.io/etcd/server/v3\tv3.7.5\t": "pkg:golang/go.etcd.io/etcd/server/v3@v3.7.5",
            "image\tlibc6\t2.36-9+deb12u13\t": "pkg:deb/debian/libc6@2.36-9%2Bdeb12u13",
            "toolchain\tgo\tgo1.26.12\t": "pkg:golang/stdlib@1.26.12",
            "toolchain\trustc\t1.95.0\t": "pkg:generic/rustc@1.95.0",
        }

        components = json.loads(convert(*urls).stdout)["components"]
        self.assertEqual([component["purl"] for component in components], list(urls.values()))

    def test_licenses_are_spdx_expressions(self) -> None:
        done = convert("cargo\ta\tv1.0.0\tApache-2.0 / MIT", "go\tb\tv1.0.0\t")

        licenses = [component.get("licenses") for component in json.loads(done.stdout)["components"]]
        self.assertEqual(licenses, [[{"expression": "Apache-2.0 OR MIT"}], None])

    def test_output_is_reproducible(self) -> None:
        output = convert("cargo\ta\tv1.0.0\tMIT").stdout

        self.assertEqual(convert("cargo\ta\tv1.0.0\tMIT").stdout, output)
        self.assertEqual(json.loads(output)["metadata"]["timestamp"], "1970-01-02T00:00:00Z")

    def test_empty_list_and_unknown_source_are_rejected(self) -> None:
        for done in [convert(), convert("npm\ta\t1.0.0\t")]:
            self.assertEqual((done.returncode, done.stdout), (1, ""), done.stderr)
