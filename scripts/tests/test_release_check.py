"""Runs scripts/release_check.py in a repository with a signed release and scripted suites."""

import os
import re
import shutil
import subprocess
import sys
import tempfile
import unittest
from pathlib import Path

SCRIPTS = Path(__file__).parents[1]
sys.path.insert(0, str(SCRIPTS))
from run_tests import replaced  # noqa: E402

TEST_SH = r"""#!/bin/sh
[ "$1" != --list ] || exec printf '%s description\n' good flaky skipped unprepared
echo "$1$ATOLL_TEST_FILTER" >>started
case $1 in
  good) printf '0\npassed 3\nskipped 1 helm is missing\n' ;;
  flaky) if [ -e fixed ]; then printf '0\npassed 2\n'; else printf '1\npassed 2\n'; fi ;;
  skipped) printf '0\nskipped 1 it needs cgroup v1\n' ;;
  unprepared) echo 'error: could not install qemu' >&2 && exit 1 ;;
esac >report
mv report "$ATOLL_TEST_REPORT"
"""
SET_UP = """
git init --quiet && git -c user.name=test -c user.email=test@localhost commit --quiet --allow-empty --message=test
openssl ecparam -name prime256v1 -genkey -out key && openssl pkey -in key -pubout -out release/atoll-release.pub
"""
SIGN = "cd release && sha256sum package >SHA256SUMS && openssl dgst -sha256 -sign ../key -out SHA256SUMS.sig SHA256SUMS"


class ReleaseCheck(unittest.TestCase):
    def setUp(self):
        self.dir = Path(self.enterContext(tempfile.TemporaryDirectory()))
        files = {
            "deploy/test.sh": TEST_SH,
            "scripts/artifacts.sh": "#!/bin/sh\n",
            "scripts/advisories.py": "#!/bin/sh\necho cannot reach the database; exit 2",
            "scripts/newest_clients.py": "#!/bin/sh\n",
            "scripts/fresh_clone.sh": "#!/bin/sh\necho summary: 7 s",
            "release/package": "one",
        }
        for name, text in files.items():
            (self.dir / name).parent.mkdir(exist_ok=True)
            (self.dir / name).write_text(text)
            (self.dir / name).chmod(0o755)
        for name in ("release_check.py", "suite_results.py"):
            shutil.copy(SCRIPTS / name, self.dir / "scripts")
        self.environment = {"PATH": os.environ["PATH"], "ATOLL_TEST_FILTER": "-filtered"}
        self.shell(SET_UP + SIGN)

    def shell(self, script):
        subprocess.run(["sh", "-ec", script], cwd=self.dir, env=self.environment, check=True)

    def check(self, status, *arguments):
        """Returns the output and the suites that were started."""
        (self.dir / "started").write_text("")
        command = [sys.executable, "-B", "scripts/release_check.py", "release", *arguments]
        result = subprocess.run(command, cwd=self.dir, env=self.environment, capture_output=True, text=True)
        self.assertEqual(result.returncode, status, result.stdout + result.stderr)
        return result.stdout or result.stderr, (self.dir / "started").read_text().split()

    def test_second_run_repeats_only_the_steps_that_did_not_pass(self):
        report, started = self.check(1)
        self.assertEqual(started, ["good", "flaky", "skipped", "unprepared"])
        self.assertRegex(report, r"good +passed .* 3 passed, 0 failed, 1 skipped\n +1 skipped: helm is missing")
        self.assertRegex(report, r"flaky +FAILED .* 2 passed, 1 failed")
        self.assertRegex(report, r"skipped +NOT RUN .*\n +1 skipped: it needs cgroup v1")
        self.assertRegex(report, r"unprepared +NOT RUN .*could not install qemu")
        self.assertRegex(report, r"advisories +NOT RUN .*\n +cannot reach the database")
        self.assertRegex(report, r"fresh_clone +passed .* 7 s")

        (self.dir / "fixed").touch()
        report, started = self.check(2, "--skip", "skipped")
        self.assertEqual(started, ["flaky", "unprepared"])
        self.assertRegex(report, r"flaky +passed .*\n +earlier attempts that failed: 1")
        self.assertEqual([log.name for log in self.dir.glob("target/**/*.failed-*")], ["flaky.failed-1.log"])

    def test_results_apply_only_to_the_same_files(self):
        self.check(2, "good")

        (self.dir / "release/package").write_text("two")
        self.assertIn("is not an intact, signed release", self.check(1)[0])
        self.shell(SIGN)

        self.assertRegex(self.check(2, "--report")[0], r"good +NOT RUN")

    def test_list_that_the_check_reads_has_every_suite(self):
        listed = subprocess.check_output([SCRIPTS.parent / "deploy/test.sh", "--list"], text=True)
        defined = re.findall(r"^run_(\w+)\(\)", (SCRIPTS / "suites.sh").read_text(), re.MULTILINE)

        self.assertCountEqual([line.split()[0] for line in listed.splitlines()], defined)

    def test_release_binary_replaces_the_build_only_during_the_tests(self):
        built, cached = self.dir / "atoll", self.dir / "atoll-1234"
        cached.write_text("debug")
        built.hardlink_to(cached)

        with replaced(built, self.dir / "release/package"):
            self.assertEqual((built.read_text(), cached.read_text()), ("one", "debug"))

        self.assertTrue(built.samefile(cached))
