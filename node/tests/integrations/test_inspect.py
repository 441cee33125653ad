"""Runs Inspect's sandbox self-check through its Daytona provider."""

import pytest
from inspect_ai.util._sandbox.self_check import *  # noqa: F403
from inspect_sandboxes.daytona._daytona import DaytonaSandboxEnvironment as Provider
from manual import Page

PAGE = Page("inspect.md")
TASK = "self-check"


@pytest.fixture(scope="module")
async def environment():
    await Provider.task_init(TASK, None)
    environments = await Provider.sample_init(TASK, None, {})
    yield environments["default"]
    await Provider.sample_cleanup(TASK, None, environments, interrupted=False)
    await Provider.task_cleanup(TASK, None, cleanup=True)


@pytest.fixture
def sandbox_env(environment, request):
    PAGE.mark_known_failure(request.node)
    return environment


def test_manual_page(tmp_path):
    PAGE.check(tmp_path)
