"""Tests the way from the benchmarks' output to the published table and chart. It runs no benchmark."""

import contextlib
import io
import os
import re
import sys
import tempfile
import unittest
from pathlib import Path
from unittest import mock
from xml.etree import ElementTree

sys.path.insert(0, str(Path(__file__).parents[2] / "bench"))
import chart  # noqa: E402
import figures  # noqa: E402
import gvisor_operations  # noqa: E402
import gvisor_project  # noqa: E402
import measure  # noqa: E402
import overload  # noqa: E402
import render  # noqa: E402
import scale  # noqa: E402
from figures import Figure, Results  # noqa: E402
from plan import SOURCES, STEPS, Step  # noqa: E402
from raw_tables import ParseError  # noqa: E402

IMAGES_OUTPUT = """| Measurement | Atoll | Docker |
|---|---|---|
| First command from a new image (s) | 5.96 | 18.00 |
| Extra disk for a second image, on a node that runs it (MiB) | 436.00 | 1356.00 |
| First command when another node has the image (s) | 0.80 |  |
"""
DATABASE_OUTPUT = """| measurement | Atoll: median | p99 | n | reference | median | p99 | n | Atoll ÷ reference |
|---|---|---|---|---|---|---|---|---|
| 1000 MiB SQLite: restore point after one commit | 90.0 ms | 95.0 ms | 5 | 10 MiB | 60.0 ms | 70.0 ms | 5 | 1.50 |
| 1000 MiB SQLite: restore point after one commit, written | 2.00 MiB | – | 1 | 10 MiB | 1.00 MiB | – | 1 | 2.00 |
| 1000 MiB SQLite: first fork, written | 2010.00 MiB | – | 1 | 10 MiB | 30.00 MiB | – | 1 | 67.00 |
| 1000 MiB SQLite: fork after one commit, written | 1010.00 MiB | – | 1 | 10 MiB | 20.00 MiB | – | 1 | 50.50 |
| 1000 MiB SQLite: first write in a fork | 5000.0 ms | – | 1 | 10 MiB | 200.0 ms | – | 1 | 25.00 |

| measurement | median | p99 | n | target |
|---|---|---|---|---|
| 1000 MiB SQLite: 650 commits in 130 s, saved every 60 s, written | 140.00 MiB | – | 1 |  |
| 1000 MiB SQLite: 650 commits in 130 s, saved every 60 s, longest stall | 80.0 ms | – | 1 |  |
| 1000 MiB SQLite: 650 commits in 130 s, saved every 5 s, written | 240.00 MiB | – | 1 |  |
| 1000 MiB SQLite: 650 commits in 130 s, saved every 5 s, longest stall | 90.0 ms | – | 1 |  |
"""


def printed(function, *arguments):
    with contextlib.redirect_stdout(io.StringIO()) as output:
        function(*arguments)
    return output.getvalue()


def operations_output():
    compared = {gvisor_operations.ATOLL: [0.004], gvisor_operations.RUNC: [0.08]}
    rows = dict.fromkeys([gvisor_operations.LATER_COMMAND, gvisor_operations.TREE], compared)
    rows |= dict.fromkeys(["pause, until the response", "resume"], {gvisor_operations.ATOLL: [0.01, 0.03]})
    return printed(gvisor_operations.print_table, rows)


def projects_output():
    samples = {gvisor_operations.ATOLL: [20.5], gvisor_operations.RUNSC: [15]}
    return printed(gvisor_operations.print_table, {gvisor_project.LABEL: samples})


def overload_output(workload):
    trial = overload.Results(rounds_per_s=[1], checkpoint_ages_s=[50, 90])
    for kind in "command", "create":
        trial.idle[kind].latencies_ms, trial.loaded[kind].latencies_ms = [10], [200, 300]
    rows = printed(overload.report, overload.workloads(100)[workload], {overload.THIS_BUILD: trial})
    return f"| Measurement | Result | Reference | Target | Status |\n|---|---|---|---|---|\n{rows}"


def spread_output():
    label = "nodes: create and first command through any node"
    rows = [printed(scale.report, f"{count} {label}", ms, "ms") for count, ms in [(3, 20), (50, 64)]]
    return "| Measurement | Result |\n|---|---|\n" + "".join(rows)


def sample_outputs():
    _, *parts = re.split(r"^### (.*)\n", Path(__file__).with_name("bench_output.txt").read_text(), flags=re.MULTILINE)
    outputs = dict(zip(parts[::2], parts[1::2], strict=True))
    outputs |= {"operations": operations_output(), "images": IMAGES_OUTPUT, "spread": spread_output()}
    outputs["projects"] = projects_output()
    outputs |= {f"overload-{workload}": overload_output(workload) for workload in ("files", "fsync")}
    outputs |= {step: DATABASE_OUTPUT for step in STEPS if step.startswith("database")}
    return {step: outputs.get(step) or outputs[step.removesuffix("-gvisor")] for step in STEPS}


OUTPUTS = sample_outputs()


def extract(key, output=None):
    return SOURCES[key].extract(OUTPUTS[SOURCES[key].step] if output is None else output)


def results_with(found):
    return Results("1.2.3", "abcdef12", "2027-01-02", "two cores", "Docker 1.0", [], found)


class Extraction(unittest.TestCase):
    def test_every_step_provides_a_figure(self):
        self.assertEqual({source.step for source in SOURCES.values()}, set(STEPS))

    def test_every_figure_is_found_with_its_reference(self):
        for key, source in SOURCES.items():
            with self.subTest(key):
                self.assertEqual(extract(key).reference is None, source.reference is None)

    def test_each_format_yields_the_right_cells(self):
        expected = {
            "create.shared": Figure(17.7, "ms", 279.6, 200),
            "command.gvisor": Figure(21.1, "ms", 82.5, 100),
            "preview.gvisor": Figure(14646, "/s", 9396, 5),
            "project.gvisor": Figure(20_500, "ms", 15_000, 1),
            "resume.shared": Figure(20, "ms", None, 2),
            "failover.shared": Figure(7793, "ms", None, 50),
            "new-image.shared": Figure(5960, "ms", 18000),
            "database-save.gvisor": Figure(90, "ms", 60, 5),
            "database-load-written.gvisor": Figure(140, "MiB", None, 1),
            "spread.shared": Figure(64, "ms", 20),
            "create-beside-fsync.shared": Figure(250, "ms", 10, 2),
            "restore-point-age.shared": Figure(90_000, "ms"),
        }
        self.assertEqual({key: extract(key) for key in expected}, expected)

    def test_another_reference_does_not_replace_a_missing_one(self):
        with self.assertRaisesRegex(ParseError, "beside Docker with runsc"):
            extract("command.gvisor", OUTPUTS["operations"])

    def test_a_burst_with_failed_creates_is_rejected(self):
        with self.assertRaisesRegex(ParseError, "only 250 of 300"):
            extract("burst.gvisor", OUTPUTS["burst"].replace("| 300 |", "| 250 |"))

    def test_negative_memory_is_rejected(self):
        with self.assertRaisesRegex(ParseError, "not a positive quantity"):
            extract("idle-memory.shared", OUTPUTS["idle"].replace("1.45 MiB", "-0.20 MiB"))


class InDirectory(unittest.TestCase):
    def setUp(self):
        self.dir = Path(self.enterContext(tempfile.TemporaryDirectory()))


class Rendering(InDirectory):
    def row(self, title, found):
        return next(line for line in render.table(results_with(found)).splitlines() if f"[{title}]" in line)

    def test_a_row_shows_both_levels_and_marks_only_the_missed_target(self):
        found = {"tree.shared": Figure(900, "ms", 1000), "tree.gvisor": Figure(7571.4, "ms", 1454.4)}
        cells = "| **7.57 s (5.21 ×)** | Docker: 1.45 s | 900 ms (0.90 ×) | Docker: 1.00 s | ≤ 5 × / ≤ 1 × |"
        self.assertIn(cells, self.row("Copy, search and delete a tree", found))

    def test_a_lower_bound_is_missed_from_below(self):
        self.assertIn("**900/s", self.row("API writes", {"writes.shared": Figure(900, "/s", 1000)}))
        self.assertNotIn("**", self.row("API writes", {"writes.shared": Figure(1000, "/s", 1000)}))

    def test_a_missing_figure_differs_from_a_level_without_a_step(self):
        self.assertIn("| – | – | not measured | – |", self.row("API writes", {}))

    def test_bars_are_proportional_and_a_missing_figure_has_none(self):
        found = {"fork.shared": Figure(400, "ms"), "fork.gvisor": Figure(2000, "ms")}
        svg = ElementTree.fromstring(chart.draw(results_with(found)))
        _, _, gvisor, shared = (float(bar.get("width")) for bar in svg.findall("{*}rect"))
        self.assertEqual(gvisor / shared, 5)
        self.assertLessEqual({"400 ms", "2.00 s", "gVisor: not measured"}, set(svg.itertext()))

    def test_an_update_keeps_the_prose_and_a_changed_figure_outdates_both_files(self):
        for name in "bench", "docs":
            (self.dir / name).mkdir()
        page = self.dir / render.PAGE
        page.write_text(f"before\n{render.BEGIN}old{render.END}after\n")
        results = results_with({key: extract(key) for key in SOURCES})
        render.update(results, self.dir)
        self.assertEqual(page.read_text(), f"before\n{render.BEGIN}{render.table(results)}{render.END}after\n")
        self.assertEqual(render.outdated_files(results, self.dir), {})
        results.figures["fork.gvisor"] = None
        self.assertEqual(len(render.outdated_files(results, self.dir)), 2)

    def test_saved_results_load_unchanged(self):
        results = results_with({"create.shared": Figure(17.7, "ms", 279.6, 200), "create.gvisor": None})
        figures.save(results, self.dir / "results.json")
        self.assertEqual(figures.load(self.dir / "results.json"), results)


class Steps(InDirectory):
    def setUp(self):
        super().setUp()
        self.state = measure.State(self.dir / "state")
        self.enterContext(contextlib.redirect_stderr(io.StringIO()))

    def run_steps(self, commands, is_idle=True):
        environment = {"PATH": os.environ["PATH"], "ATOLL_BENCH": os.devnull, **OUTPUTS}
        steps = {name: Step(command, 0) for name, command in commands.items()}
        measure.run_steps(self.state, steps, environment, lambda: is_idle)

    def test_a_failed_step_loses_only_its_own_figures_and_can_be_repeated(self):
        self.run_steps({"create": 'echo "$create"; exit 3', "ssh": 'echo "$ssh"'})
        found, problems = measure.collect(self.state)
        self.assertEqual([key for key, figure in found.items() if figure], ["ssh.shared"])
        self.assertIn("create: it exited with status 3", problems[0])
        self.assertEqual(set(STEPS).difference(self.state.pending(STEPS)), {"ssh"})

        self.run_steps({"create": 'echo "$create"'})
        found, _ = measure.collect(self.state)
        self.assertEqual([key for key, figure in found.items() if figure], ["create.shared", "ssh.shared"])

    def test_output_without_the_expected_row_is_reported(self):
        self.run_steps({"ssh": "echo nothing"})
        found, problems = measure.collect(self.state)
        self.assertIsNone(found["ssh.shared"])
        self.assertIn("ssh: no row matches", problems[-1])

    def test_an_interrupted_repetition_discards_the_earlier_result(self):
        self.run_steps({"ssh": 'echo "$ssh"'})
        with mock.patch.object(measure, "execute", side_effect=KeyboardInterrupt), self.assertRaises(KeyboardInterrupt):
            self.run_steps({"ssh": "true"})
        self.assertIn("ssh", self.state.pending(STEPS))

    def test_a_hung_step_is_stopped(self):
        with mock.patch.multiple(measure, INSTALL_S=0.1, STOP_TIMEOUT_S=0.5):
            self.run_steps({"create": "sleep 600"})
        self.assertIn("it was stopped after", self.state.load("create").error)

    def test_a_busy_machine_is_noted(self):
        self.run_steps({"ssh": "true"}, is_idle=False)
        self.run_steps({"create": "true"})
        date, notes = measure.describe_conditions(self.state)
        self.assertRegex(date, r"^\d{4}-\d\d-\d\d")
        self.assertEqual(notes, ["The machine was not idle before these steps: `ssh`."])


if __name__ == "__main__":
    unittest.main()
