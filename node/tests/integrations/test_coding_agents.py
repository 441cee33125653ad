"""Runs Codex and Claude Code in a sandbox without egress, against a mock model on its loopback interface."""

import json
import os
import subprocess
from pathlib import Path

import mock_model
import pytest
from daytona import CreateSandboxFromImageParams, Daytona, Image, Resources
from manual import Page

PAGE = Page("coding-agents.md")
NODE_MODULES = Path(os.environ["ATOLL_CODING_AGENTS"])
MODEL_PORT = 8000
ENVIRONMENT = {
    "CODEX_API_KEY": "unused",
    "ANTHROPIC_API_KEY": "unused",
    "ANTHROPIC_BASE_URL": f"http://127.0.0.1:{MODEL_PORT}",
    "CLAUDE_CODE_DISABLE_NONESSENTIAL_TRAFFIC": "1",
}


def run(sandbox, command):
    response = sandbox.process.exec(command, timeout=300)
    assert response.exit_code == 0, response.result


@pytest.fixture(scope="module")
def packages(tmp_path_factory):
    archive = tmp_path_factory.mktemp("packages") / "packages.tar"
    subprocess.run(["tar", "-cf", archive, "-C", NODE_MODULES.parent, NODE_MODULES.name], check=True)
    yield str(archive)
    archive.unlink()


@pytest.fixture(params=["shared-kernel", "gvisor"])
def sandbox(request, packages):
    params = CreateSandboxFromImageParams(
        name="agent",
        image=Image.base("atoll-base"),
        os_user="daytona",
        resources=Resources(memory=2),
        labels={"atoll/isolation": request.param, "atoll/checkpoint-interval": "0"},
        env_vars=ENVIRONMENT,
        network_block_all=True,
    )
    sandbox = Daytona().create(params)
    try:
        sandbox.fs.upload_file(packages, "packages.tar")
        sandbox.fs.upload_file(mock_model.__file__, "mock_model.py")
        sandbox.fs.upload_file(PAGE.block("toml").encode(), ".codex/config.toml")
        run(sandbox, "tar -xf packages.tar && rm packages.tar && ln -s ~/node_modules/.bin/* .local/bin")
        run(sandbox, f"setsid --fork python3 mock_model.py {MODEL_PORT} >model.log 2>&1")
        run(sandbox, f"until nc -z 127.0.0.1 {MODEL_PORT}; do sleep 0.1; done")
        yield sandbox
        print(sandbox.process.exec("tail -n 30 *.log").result)
    finally:
        sandbox.delete()


def test_manual_page(sandbox, tmp_path):
    for package in ["@openai/codex", "@anthropic-ai/claude-code"]:
        version = json.loads((NODE_MODULES / package / "package.json").read_text())["version"]
        assert f"{package}@{version}" in PAGE.text
    PAGE.check(tmp_path)
