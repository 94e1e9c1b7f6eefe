#!/usr/bin/env python3
"""Converts a release's dependencies.tsv to a CycloneDX 1.5 bill of materials in JSON.

    cyclonedx.py VERSION <dependencies.tsv

The same list always gives the same output. It has a timestamp only if SOURCE_DATE_EPOCH is set.
"""

import csv
import json
import os
import re
import sys
import time
import uuid
from dataclasses import dataclass
from urllib.parse import quote


@dataclass(frozen=True)
class Dependency:
    """A row of dependencies.tsv."""

    source: str
    name: str
    version: str
    license: str


def package_url(dependency: Dependency) -> str:
    """Returns the identifier by which vulnerability scanners look the dependency up."""
    name = quote(dependency.name)
    version = quote(dependency.version)

    if dependency.source == "cargo":
        return f"pkg:cargo/{name}@{version}"
    if dependency.source == "go":
        return f"pkg:golang/{name}@{version}"
    if dependency.source == "image":
        return f"pkg:deb/debian/{name}@{version}"
    if dependency.source == "toolchain" and name == "go":
        # etcd contains Go's standard library, which has this name in Go's vulnerability database.
        return f"pkg:golang/stdlib@{version.removeprefix('go')}"
    if dependency.source == "toolchain":
        return f"pkg:generic/{name}@{version}"
    sys.exit(f"cyclonedx: {dependency.name} has the unknown source {dependency.source}")


def read_dependencies(table: str) -> list[Dependency]:
    dependencies = []
    for row in csv.DictReader(table.splitlines(), delimiter="\t", restval=""):
        # cargo prints a "v" that is not part of a crate's version. In a Go module's version, it is.
        version = row["version"].removeprefix("v") if row["source"] == "cargo" else row["version"]
        dependencies.append(Dependency(row["source"], row["name"], version, row["license"]))
    return dependencies


def component(dependency: Dependency) -> dict[str, object]:
    url = package_url(dependency)
    fields: dict[str, object] = {
        "type": "library",
        "bom-ref": url,
        "name": dependency.name,
        "version": dependency.version,
        "purl": url,
        "properties": [{"name": "quorate:source", "value": dependency.source}],
    }

    if dependency.license:
        # Older crates separate alternatives with a slash, which SPDX does not allow.
        fields["licenses"] = [{"expression": re.sub(r"\s*/\s*", " OR ", dependency.license)}]
    return fields


def main() -> None:
    if len(sys.argv) != 2:
        sys.exit("usage: cyclonedx.py VERSION <dependencies.tsv")
    version = sys.argv[1]

    table = sys.stdin.read()
    dependencies = read_dependencies(table)
    if not dependencies:
        sys.exit("cyclonedx: the list of dependencies is empty")

    url = f"pkg:generic/quorate@{quote(version)}"
    metadata: dict[str, object] = {
        "component": {
            "type": "application",
            "bom-ref": url,
            "name": "quorate",
            "version": version,
            "purl": url,
            "licenses": [{"expression": "Apache-2.0"}],
        }
    }
    if seconds := os.environ.get("SOURCE_DATE_EPOCH"):
        metadata["timestamp"] = time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(int(seconds)))

    document = {
        "bomFormat": "CycloneDX",
        "specVersion": "1.5",
        "serialNumber": uuid.uuid5(uuid.NAMESPACE_URL, url + table).urn,
        "version": 1,
        "metadata": metadata,
        "components": [component(dependency) for dependency in dependencies],
    }
    print(json.dumps(document, indent=2))


if __name__ == "__main__":
    main()
