"""Tests commands and sessions with the async Python SDK, in API v1 and v2.

Arguments: the comma-separated cases, the API key, and the base URL of a node outside the region `eu`.
"""

import asyncio
import functools
import itertools
import json
import os
import re
import sys
import unittest
from pathlib import Path

from daytona import AsyncDaytona, DaytonaConfig
from daytona.v0 import DaytonaError, SessionExecuteRequest

CASES = json.loads(Path(__file__).with_name("commands.json").read_text())
TIMEOUT_S = 300
COMMAND_TIMEOUT_S = 3
# The argument of `sleep` identifies a command's processes.
durations = (f"999.{number}" for number in itertools.count(1000))
names = (f"s{number}" for number in itertools.count())


async def run_all(coroutines):
    """Reports every failure, not only the first."""
    failures = [repr(result) for result in await asyncio.gather(*coroutines, return_exceptions=True) if result]
    assert not failures, "\n".join(failures)


async def in_batches(coroutines):
    results = []
    while batch := list(itertools.islice(coroutines, 50)):
        results += await asyncio.gather(*batch)
    return results


class Commands(unittest.IsolatedAsyncioTestCase):
    async def asyncSetUp(self):
        asyncio.get_running_loop().set_debug(False)
        # By default, the client of API v2 sends only 100 requests at a time.
        client = AsyncDaytona(DaytonaConfig(connection_pool_maxsize=250))
        self.addAsyncCleanup(client.close)
        sandbox = await client.v0.create(timeout=TIMEOUT_S)
        self.addAsyncCleanup(sandbox.delete)
        self.v1, self.v2 = sandbox.process, (await client.v2.get(sandbox.id)).process
        await self.v1.exec(CASES["setup"])

    async def test_cases(self):
        for name in cases.split(","):
            with self.subTest(name):
                await getattr(self, f"case_{name}")()

    async def session(self):
        name = next(names)
        await self.v1.create_session(name)
        return name

    async def execute(self, session, command, run_async=False):
        request = SessionExecuteRequest(command=command, run_async=run_async)
        return await self.v1.execute_session_command(session, request, timeout=TIMEOUT_S)

    async def wait_for_processes(self, pattern, count):
        deadline = asyncio.get_running_loop().time() + TIMEOUT_S
        while len(found := re.findall(pattern, (await self.v1.exec("ps -ww -eo args")).result, re.M)) != count:
            assert asyncio.get_running_loop().time() < deadline, f"{pattern}: {len(found)} of {count}, {found[:3]}"
            await asyncio.sleep(1)

    async def started(self, duration, count=1):
        await self.wait_for_processes(f"^sleep {duration}$", count)

    async def gone(self, duration):
        await self.wait_for_processes(f"^.* {duration}.*", 0)

    async def case_shell_changes(self):
        for case in CASES["shellChanges"]:
            with self.subTest(case["command"]):
                v1, v2 = await self.session(), await self.v2.create_session()
                for run in (lambda line, v1=v1: self.execute(v1, line), v2.run):
                    self.assertEqual((await run(case["command"])).exit_code, case["exitCode"])
                    if case["next"]:
                        self.assertEqual((await run("echo next")).stdout, case["next"])
                    else:
                        with self.assertRaisesRegex(Exception, "shell has ended"):
                            await run("echo next")

    async def time_out_v1(self, server, command, duration):
        await self.v1.exec(server)
        # On a busy machine, the SDK may give up before the response arrives.
        with self.assertRaises(DaytonaError):
            await self.v1.exec(command, timeout=COMMAND_TIMEOUT_S)

    async def delete_v1_session(self, server, command, duration):
        session = await self.session()
        await self.execute(session, server)
        await self.execute(session, command, run_async=True)
        await self.started(duration)
        await self.v1.delete_session(session)

    async def delete_v2_session(self, server, command, duration):
        session = await self.v2.create_session()
        await session.run(server)
        await session.start(command)
        await self.started(duration)
        await session.delete()

    async def time_out_v2(self, server, command, duration, runner=None):
        runner = runner or self.v2
        await runner.run(server)
        self.assertEqual((await runner.run(command, execution_timeout=COMMAND_TIMEOUT_S)).reason, "timed_out")

    async def kill_v2(self, server, command, duration, runner=None):
        runner = runner or self.v2
        await runner.run(server)
        handle = await runner.start(command)
        await self.started(duration)
        await handle.kill(escalate_after=0.5)

    async def time_out_in_v2_session(self, *arguments):
        await self.time_out_v2(*arguments, await self.v2.create_session())

    async def kill_in_v2_session(self, *arguments):
        await self.kill_v2(*arguments, await self.v2.create_session())

    async def check_stop(self, stop, command):
        server, duration = next(durations), next(durations)
        try:
            await stop(f"sleep {server} &", command.replace("DURATION", duration), duration)
            await self.gone(duration)
            await self.started(server)
        except Exception as error:
            raise AssertionError(f"{stop.__name__} of {command}: {error}") from error

    async def check_stops(self, commands):
        stops = [self.time_out_v1, self.delete_v1_session, self.delete_v2_session, self.time_out_v2, self.kill_v2]
        stops += [self.time_out_in_v2_session, self.kill_in_v2_session]
        for command in commands:
            with self.subTest(command):
                await run_all(self.check_stop(stop, command) for stop in stops)

    async def case_stop_nested_command(self):
        await self.check_stops(["sudo timeout 999 setsid --wait sh -c 'trap \"\" TERM; sleep DURATION; true' | cat"])

    async def case_stop_each_command(self):
        await self.check_stops(CASES["endless"])

    async def case_many_commands_and_sessions(self):
        async def new_v1():
            return functools.partial(self.execute, await self.session())

        async def new_v2():
            return (await self.v2.create_session()).run

        for new_session in (new_v1, new_v2):
            runs = await in_batches(new_session() for _ in range(300))
            self.assertEqual({result.stdout for result in await in_batches(run("echo hi") for run in runs)}, {"hi\n"})
            results = await in_batches(runs[0]("echo $((++n))") for _ in range(1200))
            self.assertEqual(sorted(int(result.stdout) for result in results), list(range(1, 1201)))
            await in_batches(self.v1.delete_session(found.session_id) for found in await self.v1.list_sessions())

    async def case_concurrent_commands(self):
        for run in [self.v1.exec, lambda command: self.v2.run(command, tag="many")] * 2:
            duration = next(durations)
            tasks = [asyncio.create_task(run(f"sleep {duration}")) for _ in range(150)]
            await self.started(duration, len(tasks))
            self.assertEqual([task.cancel() for task in tasks], [True] * len(tasks))
            await asyncio.wait(tasks)
            # In API v2, a command outlives its request.
            await self.v2.kill_all(tag="many", timeout=60)
            await self.gone(duration)

    async def follow(self, session, command, stall_s=0):
        stdout, stderr = [], []

        async def on_stdout(text):
            await asyncio.sleep(0 if stdout else stall_s)
            stdout.append(text)

        await self.v1.get_session_command_logs_async(session, command.cmd_id, on_stdout, stderr.append)
        return "".join(stdout), "".join(stderr)

    async def follow_v2(self, handle, stall_s=0):
        log = {"stdout": [], "stderr": []}
        async for event in handle.stream_logs():
            if event.type == "log":
                await asyncio.sleep(0 if log["stdout"] else stall_s)
                log[event.frame.channel].append(event.frame.data)
        return "".join(log["stdout"]), "".join(log["stderr"])

    async def check_followers(self, line, expected, stall_s=0):
        async def check(follow, *arguments):
            logs = await asyncio.gather(follow(*arguments), follow(*arguments, stall_s))
            for log in [*logs, await follow(*arguments)]:
                assert log == expected, (follow.__name__, [(len(text), text[:50]) for text in log])

        async def in_v1():
            session = await self.session()
            await check(self.follow, session, await self.execute(session, line, run_async=True))

        async def in_v2():
            await check(self.follow_v2, await (await self.v2.create_session()).start(line))

        await run_all([in_v1(), in_v2()])

    async def case_followers(self):
        case = CASES["progress"]
        await self.check_followers(case["command"], (case["stdout"], case["stderr"]))

    async def case_stalled_follower(self):
        """The SDK closes its WebSocket if a ping after 20 seconds gets no response within 10 more."""
        await run_all(
            self.check_followers(f"yes {'€' * 333} | head -n {lines}", (f"{'€' * 333}\n" * lines, ""), stall_s=35)
            for lines in (10, 4000)
        )


cases, key, node = sys.argv[1:4]
os.environ.update(
    DAYTONA_API_KEY=key, DAYTONA_TARGET="eu", DAYTONA_V0_API_URL=f"{node}/api", DAYTONA_V2_API_URL=f"{node}/api/v2"
)
assert unittest.main(argv=["commands"], exit=False, warnings="ignore").result.wasSuccessful()
print("STORY COMPLETE")
