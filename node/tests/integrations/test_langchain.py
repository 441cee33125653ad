"""Runs LangChain's standard sandbox tests through langchain-daytona."""

import deepagents  # noqa: F401  (The standard tests would skip themselves without it.)
import pytest
from daytona import Daytona
from langchain_daytona import DaytonaSandbox
from langchain_tests.integration_tests import SandboxIntegrationTests
from manual import Page

PAGE = Page("langchain.md")


@pytest.fixture(autouse=True)
def known_failures(request):
    PAGE.mark_known_failure(request.node)


class TestStandard(SandboxIntegrationTests):
    @pytest.fixture(scope="class")
    @classmethod
    def sandbox(cls):
        sandbox = Daytona().create()
        yield DaytonaSandbox(sandbox=sandbox)
        sandbox.delete()


def test_manual_page(tmp_path):
    PAGE.check(tmp_path)
