"""Reads and checks tests/tiers.txt, which assigns the tests to tiers, and marks the long tests."""

import re
from collections.abc import Sequence
from dataclasses import dataclass
from fnmatch import fnmatchcase
from pathlib import Path

# Each tier includes the tiers before it.
TIERS = ("quick", "ci", "full")
# The tier of a test that no entry matches.
DEFAULT_TIER = "ci"
# An entry with this word in place of a tier marks tests that start early.
LONG = "long"
ENTRY_LINE = re.compile(rf"({'|'.join([*TIERS, LONG])})\s+(\S+)")


class TableError(Exception):
    pass


def expand(pattern: str) -> list[str]:
    """Expands braces as a shell does."""
    braces = re.search(r"\{([^{}]*)\}", pattern)
    if not braces:
        return [pattern]
    before, after = pattern[: braces.start()], pattern[braces.end() :]
    return [found for choice in braces[1].split(",") for found in expand(before + choice + after)]


@dataclass(eq=False)
class Entry:
    # A tier, or LONG.
    label: str
    globs: list[str]

    def matches(self, test: str) -> bool:
        return any(fnmatchcase(test, glob) for glob in self.globs)


class TierTable:
    def __init__(self, text: str) -> None:
        self.entries: list[Entry] = []
        self.long_entries: list[Entry] = []

        for number, line in enumerate(map(str.strip, text.lower().splitlines()), 1):
            if not line or line.startswith("#"):
                continue
            row = ENTRY_LINE.fullmatch(line)
            if not row:
                raise TableError(f"tests/tiers.txt:{number}: expected '{'|'.join([*TIERS, LONG])} PATTERN'")

            entry = Entry(row[1], [f"{prefix}*" for prefix in expand(row[2])])
            (self.long_entries if entry.label == LONG else self.entries).append(entry)

    @classmethod
    def read(cls, path: Path) -> TierTable:
        return cls(path.read_text(encoding="utf-8-sig"))

    def entry_for(self, test: str) -> Entry | None:
        """Returns the last entry with a tier that matches."""
        return next((entry for entry in reversed(self.entries) if entry.matches(test)), None)

    def includes(self, tier: str, test: str) -> bool:
        entry = self.entry_for(test)
        return TIERS.index(entry.label if entry else DEFAULT_TIER) <= TIERS.index(tier)

    def is_long(self, test: str) -> bool:
        return any(entry.matches(test) for entry in self.long_entries)

    def check(self, tests: Sequence[str]) -> None:
        """Raises an error if a pattern has no effect, because a renamed test would change its tier unnoticed."""
        affected: dict[Entry | None, list[str]] = {entry: list(tests) for entry in self.long_entries}
        for test in tests:
            affected.setdefault(self.entry_for(test), []).append(test)

        problems = [
            f"{glob} matches no test, or only tests of later entries. Correct or remove it."
            for entry in [*self.entries, *self.long_entries]
            for glob in entry.globs
            if not any(fnmatchcase(test, glob) for test in affected.get(entry, []))
        ]
        if problems:
            raise TableError("\n  ".join(["tests/tiers.txt needs an update:", *problems]))
