"""Runs the OpenAI Agents SDK through its E2B provider."""

import asyncio
import io
from pathlib import Path

from agents.extensions.sandbox.e2b import E2BSandboxClient, E2BSandboxClientOptions


async def main():
    client = E2BSandboxClient()
    options = E2BSandboxClientOptions(sandbox_type="e2b", pause_on_exit=True)
    content = bytes(range(256))
    async with await client.create(options=options) as session:
        result = await session.exec("echo out; echo err >&2; exit 3")
        assert (result.stdout, result.stderr, result.exit_code) == (b"out\n", b"err\n", 3), result
        await session.write(Path("data"), io.BytesIO(content))
        archive = await session.persist_workspace()
        assert (await session.exec("rm data && echo kept >~/outside-the-workspace")).ok()
        await session.hydrate_workspace(archive)
        assert (await session.read(Path("data"))).read() == content
    async with await client.resume(session.state) as resumed:
        assert (await resumed.exec("cat ~/outside-the-workspace")).stdout == b"kept\n"
    await client.delete(resumed)


asyncio.run(main())
