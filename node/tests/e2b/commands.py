"""Tests how E2B's async Python SDK stops commands, runs many at once over HTTP/2, and receives unusual text."""

import asyncio
import contextlib
import itertools
import json
import os
import re
import unittest
from pathlib import Path

import e2b
from e2b_code_interpreter import AsyncSandbox

CASES = json.loads((Path(__file__).parent.parent / "sdk/commands.json").read_text())
TIMEOUT_S = 300
TEXTS = ["a\u2028b\u2029c", "a\x85b", "a\0b", "é€😀中" * 50_000]
# The argument of `sleep` identifies a command's processes.
durations = (f"999.{number}" for number in itertools.count(1000))
# Without this URL, the SDK connects to the sandbox's own host with TLS and HTTP/2.
del os.environ["E2B_SANDBOX_URL"]


class Commands(unittest.IsolatedAsyncioTestCase):
    async def asyncSetUp(self):
        asyncio.get_running_loop().set_debug(False)
        self.sandbox = await AsyncSandbox.create(timeout=900, request_timeout=TIMEOUT_S)
        self.addAsyncCleanup(self.sandbox.kill)
        self.commands = self.sandbox.commands
        with open("hosts", "a") as hosts:
            print("127.0.0.1", *(self.sandbox.get_host(port).split(":")[0] for port in (49983, 49999)), file=hosts)

    async def list_processes(self):
        return (await self.commands.run("ps -ww -eo args", timeout=0)).stdout

    async def wait_for_processes(self, pattern, count):
        deadline = asyncio.get_running_loop().time() + TIMEOUT_S
        while len(found := re.findall(pattern, await self.list_processes(), re.M)) != count:
            assert asyncio.get_running_loop().time() < deadline, f"{pattern}: {len(found)} of {count}, {found[:3]}"
            await asyncio.sleep(1)

    async def test_kill_and_timeout(self):
        server = next(durations)
        await self.commands.run(f"{CASES['setup']}; sleep {server} >/dev/null 2>&1 &")
        # The shell exits, but the call lasts until its timeout, because the server keeps the output open.
        with contextlib.suppress(e2b.TimeoutException):
            await self.commands.run(f"sleep {server} &", timeout=10)
        for command in CASES["endless"]:
            with self.subTest(command):
                killed, timed_out = next(durations), next(durations)
                handle = await self.commands.run(command.replace("DURATION", killed), background=True, timeout=0)
                with self.assertRaises(e2b.TimeoutException):
                    await self.commands.run(command.replace("DURATION", timed_out), timeout=3)
                await self.wait_for_processes(f"^sleep {killed}$", 1)
                self.assertTrue(await handle.kill())
                await self.wait_for_processes(f"^.* (?:{killed}|{timed_out}).*", 0)
        await self.wait_for_processes(f"^sleep {server}$", 2)

    async def test_concurrent_commands(self):
        for duration in (next(durations), next(durations)):
            tasks = [asyncio.create_task(self.commands.run(f"sleep {duration}", timeout=0)) for _ in range(150)]
            await self.wait_for_processes(f"^sleep {duration}$", len(tasks))
            self.assertEqual([task.cancel() for task in tasks], [True] * len(tasks))
            await asyncio.wait(tasks)

    async def test_unusual_text(self):
        for text in TEXTS:
            with self.subTest(text[:9]):
                await self.sandbox.files.write("/tmp/text", text)
                result = await self.commands.run("cat /tmp/text; cat /tmp/text >&2")
                self.assertTrue(result.stdout == result.stderr == text)
                literal = json.dumps(text, ensure_ascii=False)
                for language, code in [
                    ("python", f"print({literal})"),
                    ("javascript", f"console.log({literal})"),
                    ("bash", "cat /tmp/text; echo"),
                ]:
                    run = await self.sandbox.run_code(code, language=language)
                    self.assertTrue("".join(run.logs.stdout) == f"{text}\n", (language, run.error))
                run = await self.sandbox.run_code(f"class Page:\n def _repr_html_(self): return {literal}\nPage()")
                self.assertTrue(run.results[0].html == text)
                self.assertTrue((await self.sandbox.run_code(literal, language="javascript")).text == text)
                run = await self.sandbox.run_code(f"raise ValueError({literal}[:1000])")
                self.assertEqual(run.error.value, text[:1000])

    async def test_lone_surrogate(self):
        self.assertRegex((await self.commands.run(r"printf 'a\355\240\200b'")).stdout, "^a\ufffd+b$")
        for language, code in [
            ("python", r"print('a\ud800b')"),
            ("python", r"raise ValueError('a\ud800b')"),
            ("python", "class Text:\n def __repr__(self): return 'a\\ud800b'\nText()"),
            ("javascript", r"console.log('a\ud800b')"),
            ("javascript", r"throw Error('a\ud800b')"),
            ("javascript", r"'a\ud800b'"),
        ]:
            with self.subTest(code):
                await self.sandbox.run_code("kept = 7", language=language)
                run = await self.sandbox.run_code(code, language=language)
                self.assertRegex(run.error.value if run.error else run.text or "".join(run.logs.stdout), "^a.+b$")
                self.assertEqual((await self.sandbox.run_code("kept", language=language)).text, "7")


unittest.main(argv=["commands"], warnings="ignore")
