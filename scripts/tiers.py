"""Reads, checks and updates tests/tiers.txt, which gives every test a tier and a CPU cost.

The checks use only the recorded costs, so a slow or busy machine cannot make them fail.
"""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from fnmatch import fnmatchcase
from pathlib import Path

# Each tier includes the tiers before it.
TIERS = ("quick", "ci", "full")
BUDGET_LINE = re.compile(rf"budget\s+({'|'.join(TIERS)})\s+(\d+)")
ENTRY_LINE = re.compile(rf"({'|'.join(TIERS)})\s+(\d+)\s+(\d+|-)\s+(\S+)")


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
    tier: str
    # The CPU seconds of all of the entry's tests.
    cost: int
    # The number of tests that the cost was measured for. If it is None, tests can be added without a new measurement.
    count: int | None
    pattern: str

    def __post_init__(self) -> None:
        self.globs = [f"{prefix}*" for prefix in expand(self.pattern)]

    def __str__(self) -> str:
        return f"{self.tier:5} {self.cost:4} {'-' if self.count is None else self.count:>3}  {self.pattern}"

    def runs_in(self, tier: str) -> bool:
        return TIERS.index(self.tier) <= TIERS.index(tier)


class TierTable:
    def __init__(self, text: str) -> None:
        self.budgets: dict[str, int] = {}
        self.lines: list[Entry | str] = []
        for number, line in enumerate(map(str.strip, text.splitlines()), 1):
            if row := ENTRY_LINE.fullmatch(line.lower()):
                self.lines.append(Entry(row[1], int(row[2]), None if row[3] == "-" else int(row[3]), row[4]))
                continue
            if row := BUDGET_LINE.fullmatch(line.lower()):
                self.budgets[row[1]] = int(row[2])
            elif line and not line.startswith("#"):
                raise TableError(f"tests/tiers.txt:{number}: expected '{'|'.join(TIERS)} SECONDS COUNT PATTERN'")
            self.lines.append(line)
        self.entries = [line for line in self.lines if isinstance(line, Entry)]
        if missing := [tier for tier in TIERS if tier not in self.budgets]:
            raise TableError(f"tests/tiers.txt lacks the line 'budget {missing[0]} SECONDS'")

    @classmethod
    def read(cls, path: Path) -> TierTable:
        return cls(path.read_text(encoding="utf-8-sig"))

    def __str__(self) -> str:
        return "".join(f"{line}\n" for line in self.lines)

    def entry_for(self, test: str) -> Entry | None:
        """Returns the last entry that matches."""
        matching = (entry for entry in reversed(self.entries) for glob in entry.globs if fnmatchcase(test, glob))
        return next(matching, None)

    def includes(self, tier: str, test: str) -> bool:
        entry = self.entry_for(test)
        return entry is not None and entry.runs_in(tier)

    def cost(self, tier: str) -> int:
        return sum(entry.cost for entry in self.entries if entry.runs_in(tier))

    def summary(self) -> str:
        return "\n".join(f"{tier}: {self.cost(tier)} of {self.budgets[tier]} CPU seconds" for tier in TIERS)

    def group(self, tests: Sequence[str]) -> dict[Entry | None, list[str]]:
        groups: dict[Entry | None, list[str]] = {entry: [] for entry in (None, *self.entries)}
        for test in tests:
            groups[self.entry_for(test)].append(test)
        return groups

    def check(self, tests: Sequence[str]) -> None:
        """Raises an error unless the table describes exactly these tests, and every tier is within its budget."""
        groups = self.group(tests)
        problems = [f"{test} has no entry. Add one for its module." for test in groups[None]]
        for entry in self.entries:
            own = groups[entry]
            # A renamed test would otherwise change its tier unnoticed.
            if unused := [glob for glob in entry.globs if not any(fnmatchcase(test, glob) for test in own)]:
                problems.append(f"{unused[0]} matches no test, or only tests of later entries. Correct or remove it.")
            elif entry.count not in (None, len(own)):
                problems.append(
                    f"{entry.pattern} has {len(own)} tests, but its cost is for {entry.count}. "
                    f"Run: scripts/run_tests.py --record --entry '{entry.pattern}'"
                )
        for tier, budget in self.budgets.items():
            if self.cost(tier) > budget:
                problems.append(
                    f"The tier {tier} costs {self.cost(tier)} CPU seconds, but its budget is {budget}. "
                    "See tests/README.md#tiers."
                )
        if problems:
            raise TableError("\n  ".join(["tests/tiers.txt needs an update:", *problems]))

    def record(self, tests: Sequence[str], costs: Mapping[str, float]) -> int:
        """Updates the entries whose tests are all in `costs`, and returns their number."""
        updated = 0
        for entry, own in self.group(tests).items():
            if entry and own and all(test in costs for test in own):
                entry.cost = max(1, round(sum(costs[test] for test in own)))
                entry.count = None if entry.count is None else len(own)
                updated += 1
        return updated
