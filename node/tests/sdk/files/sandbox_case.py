"""The base class of these tests, which use the unmodified Python SDK 2 and the SDK 0.x that it includes.

Each script takes the API key, a node's base URL the default snapshot's name, and options for unittest.
"""

import os
import sys
import unittest

from daytona import Daytona

KEY, NODE, SNAPSHOT = sys.argv[1:4]
os.environ.update(
    DAYTONA_API_KEY=KEY, DAYTONA_TARGET="eu", DAYTONA_V0_API_URL=f"{NODE}/api", DAYTONA_V2_API_URL=f"{NODE}/api/v2"
)
client = Daytona()


class SandboxCase(unittest.TestCase):
    maxDiff = None

    @classmethod
    def create(cls, *params):
        cls.sandbox = client.v0.create(*params, timeout=240)
        cls.addClassCleanup(cls.sandbox.delete)

    @classmethod
    def shell(cls, command):
        ran = cls.sandbox.process.exec(f"set -e; {command}")
        assert ran.exit_code == 0, f"{command}: {ran.result}"
        return ran.result


def main():
    result = unittest.main(argv=sys.argv[:1] + sys.argv[4:], exit=False, warnings="ignore").result
    client.close()
    if result.testsRun and result.wasSuccessful():
        print("STORY COMPLETE")
