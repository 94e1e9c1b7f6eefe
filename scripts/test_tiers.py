"""Tests the rules of tests/tiers.txt on a small table."""

import tempfile
import unittest
from pathlib import Path

from tiers import TableError, TierTable

TABLE = """\
# A comment.
quick  unit::
full   save::{slow,*::v3_4}
ci     save::slow_but_vital
long   save::slow
"""
TESTS = ["unit::plan::retention", "save::a", "save::slow_but_vital", "save::b::v3_4", "save::slow_disk"]


class TierTableTest(unittest.TestCase):
    def assert_tiers(self, table: TierTable) -> None:
        for tier, count in [("quick", 1), ("ci", 3), ("full", 5)]:
            self.assertEqual([test for test in TESTS if table.includes(tier, test)], TESTS[:count])

    def test_last_entry_wins_and_tiers_include_lower_tiers(self) -> None:
        self.assert_tiers(TierTable(TABLE))

    def test_new_test_runs_in_ci_without_an_entry(self) -> None:
        table = TierTable(TABLE)
        table.check([*TESTS, "save::new", "new_module::a"])

        self.assertTrue(table.includes("ci", "new_module::a"))
        self.assertFalse(table.includes("quick", "new_module::a"))

    def test_long_mark_is_independent_of_the_tier(self) -> None:
        self.assertEqual(list(filter(TierTable(TABLE).is_long, TESTS)), ["save::slow_but_vital", "save::slow_disk"])

    def test_check_names_what_is_out_of_date(self) -> None:
        for text, tests, fact in [
            (TABLE, TESTS[:-1], "save::slow"),
            (TABLE + "long load::", TESTS, "load::"),
            (TABLE + "nightly save::a", TESTS, ":6:"),
            (TABLE + "ci 10 2 save::a", TESTS, ":6:"),
        ]:
            with self.subTest(fact), self.assertRaisesRegex(TableError, fact):
                TierTable(text).check(tests)

    def test_file_may_have_crlf_a_bom_capitals_and_stray_spaces(self) -> None:
        with tempfile.TemporaryDirectory() as directory:
            path = Path(directory, "tiers.txt")
            path.write_text(TABLE.replace("\nci", "\n CI").replace("\n", " \r\n"), encoding="utf-8-sig")
            self.assert_tiers(TierTable.read(path))
