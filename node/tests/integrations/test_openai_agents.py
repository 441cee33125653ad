"""Runs the OpenAI Agents SDK through its Daytona client."""

import io
import subprocess
from pathlib import Path
from threading import Thread

import mock_model
import pytest
from agents.extensions.sandbox.daytona import DaytonaSandboxClient, DaytonaSandboxClientOptions
from manual import Page

PORT = 8080


@pytest.fixture
async def client():
    client = DaytonaSandboxClient()
    yield client
    await client.close()


@pytest.fixture
async def session(client):
    session = await client.create(options=DaytonaSandboxClientOptions(exposed_ports=(PORT,)))
    async with session:
        yield session


def test_manual_page(tmp_path, monkeypatch):
    with mock_model.listen(0) as model:
        Thread(target=model.serve_forever, daemon=True).start()
        monkeypatch.setenv("OPENAI_BASE_URL", f"http://127.0.0.1:{model.server_port}/v1")
        monkeypatch.setenv("OPENAI_API_KEY", "unused")
        monkeypatch.setenv("OPENAI_AGENTS_DISABLE_TRACING", "1")
        Page("openai-agents.md").check(tmp_path)
        model.shutdown()


async def test_exec_separates_streams_and_reports_the_exit_code(session):
    result = await session.exec("echo out; echo err >&2; exit 3")
    assert (result.stdout, result.stderr, result.exit_code) == (b"out\n", b"err\n", 3)


async def test_terminal_accepts_input(session):
    started = await session.pty_exec_start("python3 -c 'print(int(input()) * 1001)'", tty=True, yield_time_s=1)
    output = b""
    for chars in ["42\n"] + [""] * 30:
        output += (await session.pty_write_stdin(session_id=started.process_id, chars=chars, yield_time_s=1)).output
        if b"42042" in output:
            return
    pytest.fail(repr(output))


async def test_exposed_port_serves_requests(session):
    await session.write(Path("index.html"), io.BytesIO(b"served"))
    await session.pty_exec_start(f"python3 -m http.server {PORT}", yield_time_s=1)
    url = (await session.resolve_exposed_port(PORT)).url_for("http")
    assert subprocess.check_output(["curl", "-fsS", "--retry", "6", "--retry-all-errors", url]) == b"served"


async def test_workspace_is_restored_from_its_archive(session):
    content = bytes(range(256))
    await session.write(Path("data"), io.BytesIO(content))
    archive = await session.persist_workspace()
    assert (await session.exec("rm data")).ok()
    await session.hydrate_workspace(archive)
    assert (await session.read(Path("data"))).read() == content


async def test_session_resumes_in_the_same_sandbox(client):
    async with await client.create(options=DaytonaSandboxClientOptions(pause_on_exit=True)) as first:
        await first.exec("echo kept >~/outside-the-workspace")
    async with await client.resume(first.state) as second:
        assert (await second.exec("cat ~/outside-the-workspace")).stdout == b"kept\n"
    await client.delete(second)
