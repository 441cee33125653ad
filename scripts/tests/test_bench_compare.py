"""Tests the verdicts of bench/compare.py. It runs no benchmark."""

import sys
import unittest
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parents[2] / "bench"))
from compare import CURRENT, MAIN_STEPS, PREVIOUS, compare, extract  # noqa: E402
from figures import Figure  # noqa: E402
from plan import SOURCES  # noqa: E402


class Compare(unittest.TestCase):
    def is_regression(self, unit, previous, current):
        values = {PREVIOUS: previous, CURRENT: current}
        [row] = compare(lambda build, _: {"row": Figure(values[build].pop(0), unit)})
        self.assertEqual(previous + current, [], "too few rounds")
        return row.is_regression

    def test_a_similar_or_better_result_needs_one_round(self):
        self.assertFalse(self.is_regression("ms", [100], [110]))
        self.assertFalse(self.is_regression("/s", [100], [200]))

    def test_higher_latencies_and_lower_rates_are_regressions(self):
        self.assertTrue(self.is_regression("ms", [38, 38, 38], [58, 20, 58]))
        self.assertTrue(self.is_regression("/s", [127, 127, 127], [77, 91, 91]))

    def test_a_machine_that_slows_down_is_no_regression(self):
        self.assertFalse(self.is_regression("ms", [100, 200, 100], [200, 200, 100]))

    def test_the_compared_figures_are_the_published_ones(self):
        output = Path(__file__).with_name("bench_output.txt").read_text()

        self.assertLessEqual(set(MAIN_STEPS), {source.step for source in SOURCES.values()})
        for step in "create", "create-gvisor", "preview", "commit":
            for key, figure in extract(step, output).items():
                self.assertEqual(figure.value, SOURCES[key].extract(output).value, key)
