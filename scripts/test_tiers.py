"""Tests the rules of tests/tiers.txt on a small table."""

from __future__ import annotations

import tempfile
import unittest
from pathlib import Path

from tiers import TableError, TierTable

TABLE = """\
# A comment.
budget quick 5
budget ci 15
budget full 45

quick    5   -  unit::
ci      10   2  save::
full    30   2  save::{slow,*::v3_4}
"""
TESTS = ["unit::plan::retention", "save::a", "save::b::v3_5", "save::b::v3_4", "save::slow_disk"]


class TierTableTest(unittest.TestCase):
    def test_last_entry_wins_and_tiers_include_lower_tiers(self) -> None:
        for tier, count in [("quick", 1), ("ci", 3), ("full", 5)]:
            self.assertEqual([test for test in TESTS if TierTable(TABLE).includes(tier, test)], TESTS[:count])

    def test_check_names_what_is_out_of_date(self) -> None:
        TierTable(TABLE).check([*TESTS, "unit::plan::new"])
        for text, tests, fact in [
            (TABLE, [*TESTS, "new::a"], "new::a"),
            (TABLE, [*TESTS, "save::new"], "--entry 'save::'"),
            (TABLE, [*TESTS[:-1], "save::c::v3_4"], "save::slow"),
            (TABLE.replace("ci 15", "ci 14"), TESTS, "ci costs 15"),
            (TABLE.replace("budget ci 15", ""), TESTS, "budget ci"),
            (TABLE + "nightly 1 1 save::a", TESTS, ":9:"),
        ]:
            with self.subTest(fact), self.assertRaisesRegex(TableError, fact):
                TierTable(text).check(tests)

    def test_record_updates_only_entries_that_were_measured_whole(self) -> None:
        table = TierTable(TABLE)
        table.record([*TESTS, "save::c"], {"save::a": 4, "save::b::v3_5": 4, "save::c": 4.2, "save::slow_disk": 1})
        self.assertEqual(str(table), TABLE.replace("10   2", "12   3"))

    def test_file_may_have_crlf_a_bom_capitals_and_stray_spaces(self) -> None:
        with tempfile.TemporaryDirectory() as directory:
            path = Path(directory, "tiers.txt")
            path.write_text(TABLE.replace("\nci", "\n CI").replace("\n", " \r\n"), encoding="utf-8-sig")
            self.assertEqual(str(TierTable.read(path)), TABLE)
