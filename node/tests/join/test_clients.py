"""The README's cluster is used from another machine: the manual's examples work, and the CLI survives its node."""

import json
import os
import re
import shlex
import shutil
from itertools import pairwise
from pathlib import Path

from machines import ClusterTest, network, wait_until

ROOT = Path(__file__).parents[3]
NODE_EXAMPLE = """
const sandbox = await new (require('@daytonaio/sdk').Daytona)().create()
console.log((await sandbox.process.executeCommand('echo hello')).result)
await sandbox.delete()
"""
NODE_E2B_EXAMPLE = """
const sandbox = await require('e2b').Sandbox.create('atoll-base')
console.log((await sandbox.commands.run('echo hello')).stdout)
await sandbox.kill()
"""
# A terminal is a WebSocket.
PYTHON_TERMINAL = """
from daytona import Daytona
sandbox = Daytona().create()
terminal = sandbox.process.create_pty_session("main")
terminal.wait_for_connection()
terminal.send_input("exit 7\\n")
print(terminal.wait().exit_code)
sandbox.delete()
"""
PYTHON_2_EXAMPLE = """
from daytona import Daytona
sandbox = Daytona().v2.create()
print(sandbox.exec("echo hello").output)
sandbox.delete()
"""


def blocks(page):
    return re.findall(r"^```(\w+)\n(.*?)^```", (ROOT / page).read_text(), re.DOTALL | re.MULTILINE)


def readme_command(start):
    [line] = [line for _, code in blocks("README.md") for line in code.splitlines() if line.startswith(start)]
    return f"cd /srv/release; {line}"


def nonempty_lines(text):
    return [line for line in text.splitlines() if line]


class Clients(ClusterTest):
    def setUp(self):
        self.admin = self.machine()
        created = self.admin.run(readme_command("sudo sh install.sh init"))
        self.key, self.login = created.stdout.strip(), re.search("atoll login .*", created.stderr)[0]
        token = self.admin.run(readme_command("sudo atoll cluster token create")).stdout.strip()
        self.nodes = [self.admin, self.machine(), self.machine()]
        for node in self.nodes[1:]:
            node.run(readme_command("sudo sh install.sh join").replace("TOKEN", token))
        wait_until(lambda: self.voters() == 3 and not self.faults())
        self.laptop = self.client_machine()

    def with_sdk(self, program, option, code):
        return self.laptop.run(f'eval "$(atoll env)"; cd; {program} {option} {shlex.quote(code)}').stdout

    def test_the_manuals_examples_work(self):
        self.assertIn("--ca-fingerprint", self.laptop.fails(f"atoll login {self.admin.address} --api-key {self.key}"))
        self.laptop.run(f"{self.login.replace(':9101', '').replace('https://', '')} --api-key {self.key}")

        pages = re.findall(r"\(((?:get-started|guides)/.*?)\)", (ROOT / "docs/SUMMARY.md").read_text())
        compared = sum(self.run_page(page) for page in [*(f"docs/{page}" for page in pages), "README.md"])
        self.assertGreater(compared, 10)

        self.assertEqual(self.with_sdk(os.environ["ATOLL_PYTHON"], "-c", PYTHON_TERMINAL).strip(), "7")
        second_python = os.environ["ATOLL_SECOND_PYTHONS"].split()[0]
        self.assertEqual(self.with_sdk(second_python, "-c", PYTHON_2_EXAMPLE).strip(), "hello")
        for node, modules, code in [
            ("node", "ATOLL_NODE_MODULES", NODE_EXAMPLE),
            (os.environ["ATOLL_E2B_NODE"], "ATOLL_E2B_NODE_MODULES", NODE_E2B_EXAMPLE),
        ]:
            program = f"NODE_PATH={os.environ[modules]} {node}"
            self.assertEqual(self.with_sdk(program, "-e", f"(async () => {{{code}}})()").strip(), "hello")

        # The E2B page's variables work without the CLI.
        [variables] = [code for _, code in blocks("docs/get-started/from-e2b.md") if "E2B_API_URL" in code]
        variables = variables.replace("NODE", self.admin.address).replace("…", self.key.removeprefix("dtn_"))
        [code] = [code for _, code in blocks("README.md") if code.startswith("from e2b")]
        shutil.copy(self.admin.var_lib / "atoll/ca.pem", self.laptop.var_lib)
        python = f"SSL_CERT_FILE=/var/lib/ca.pem {os.environ['ATOLL_E2B_PYTHON']}"
        self.assertEqual(self.laptop.run(f"{variables}{python} -c {shlex.quote(code)}").stdout.strip(), "hello")

    def run_page(self, page):
        """Runs a page's examples, and returns how many outputs it compared."""
        compared, last_output = 0, ""
        for (language, template), (next_language, expected) in pairwise([*blocks(page), ("", "")]):
            code = template.replace("https://NODE:9101", f"https://{self.admin.address}:9101")
            code = re.sub(r"""(["']|-key )KEY\b""", rf"\g<1>{self.key}", code)
            if language == "text":
                last_output = code
            # The `e2b` suite runs the interpreter, whose image takes minutes to build.
            if language not in ("bash", "python", "typescript") or code.startswith("from e2b_code_interpreter"):
                continue
            with self.subTest(page=page, code=code):
                if language == "bash":
                    actual = self.with_sdk("bash -euo pipefail", "-c", code)
                elif language == "typescript":
                    # ES modules ignore NODE_PATH, and resolve packages from the working directory.
                    node = f"env --chdir {os.environ['ATOLL_NODE_MODULES']}/.. node --input-type=module"
                    actual = self.with_sdk(node, "-e", code)
                    self.assertEqual(nonempty_lines(actual), nonempty_lines(last_output))
                else:
                    python = os.environ["ATOLL_E2B_PYTHON" if code.startswith("from e2b") else "ATOLL_PYTHON"]
                    actual = self.with_sdk(python, "-c", code)
                if next_language == "text":
                    self.assertEqual(nonempty_lines(actual), nonempty_lines(expected))
                    compared += 1
        return compared

    def test_the_cli_and_a_join_survive_a_node_whose_packets_are_dropped(self):
        key = self.admin.run("atoll key create member").stdout.strip()
        self.laptop.run(f"{self.login} --api-key {key}")
        # The sandbox must outlive the first node.
        self.admin.run(f"atoll node cordon {self.admin.name}")
        self.laptop.run("atoll sandbox create web; atoll volume create data")
        wait_until(lambda: sum(node["volumes"] for node in self.status()["nodes"]) == 1)
        self.assertEqual(sum(node["sandboxes"] for node in self.status()["nodes"]), 1)
        join_line, new = self.join_line("eu"), self.machine()
        mcp = McpServer(self.laptop)
        self.addCleanup(mcp.close)
        self.assertIn("before", mcp.execute("web", "echo before"))

        self.enterContext(network.cut(self.admin))

        new.run(join_line)
        self.assertIn("after", mcp.execute("web", "echo after"))
        self.laptop.run("cd; echo copied >file; atoll sandbox cp file web:/tmp/")
        result = self.laptop.run("atoll sandbox exec web cat /tmp/file")
        self.assertEqual(result.stdout, "copied\n")
        self.assertIn(f"https://{self.admin.address}:9101 is not responding", result.stderr)
        build = "mkdir ~/app; cd ~/app; printf 'FROM atoll-base\\nCOPY . /app' >Dockerfile"
        self.laptop.run(f"{build}; atoll snapshot create app --dockerfile Dockerfile")
        self.assertNotIn(f"//{self.admin.address}:", self.laptop.run("atoll env").stdout)

        self.laptop.run(
            f"atoll login https://{new.address}:9101 {self.login.split(maxsplit=3)[3]} --api-key {self.key}"
        )
        new.run("systemctl stop atoll-runner")
        warning = f"Node {new.name} accepts no new sandboxes. Reason: cannot run sandboxes"
        wait_until(lambda: warning in self.laptop.run("atoll status --output table").stderr)
        new.run("systemctl start atoll-runner")


class McpServer:
    """A running `atoll mcp`."""

    def __init__(self, machine):
        self.process = machine.spawn("atoll mcp", interactive=True)
        client = {"name": "test", "version": "1"}
        self.call("initialize", {"protocolVersion": "2025-06-18", "capabilities": {}, "clientInfo": client})
        self.send({"method": "notifications/initialized"})

    def send(self, message):
        print(json.dumps({"jsonrpc": "2.0", **message}), file=self.process.stdin, flush=True)

    def call(self, method, params):
        self.send({"id": 1, "method": method, "params": params})
        return self.process.stdout.readline()

    def execute(self, sandbox, command):
        return self.call("tools/call", {"name": "execute_command", "arguments": {"id": sandbox, "command": command}})

    def close(self):
        self.process.communicate()
