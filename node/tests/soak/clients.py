"""The clients of one node: the published SDKs, OpenSSH, and plain HTTP for the fields that the SDKs lack."""

import subprocess
from urllib.parse import urlsplit

import httpx
from atoll_sdk import Atoll
from daytona import Daytona, DaytonaConfig
from errors import HttpError, Unavailable

# Longer than any deadline, so that a client's own timeout never ends a call that hangs.
CLIENT_TIMEOUT_S = 1800
SSH_CONNECTION_FAILED = 255


class Clients:
    def __init__(self, node, key):
        self.node_id, self.name, self.url, self.ssh_address = node["id"], node["name"], node["http"], node["ssh"]
        self.daytona = Daytona(DaytonaConfig(api_url=f"{self.url}/api", api_key=key, target=node["region"]))
        self.atoll = Atoll(api_url=f"{self.url}/api", api_key=key, timeout=CLIENT_TIMEOUT_S)
        self.e2b_options = {
            "api_key": key.replace("dtn_", "e2b_", 1),
            "api_url": f"{self.url}/e2b",
            "sandbox_url": f"{self.url}/e2b/sandbox",
            "domain": "preview.localhost",
            "request_timeout": CLIENT_TIMEOUT_S,
        }
        self.http = httpx.Client(base_url=self.url, timeout=CLIENT_TIMEOUT_S, trust_env=False)
        self.authorization = {"Authorization": f"Bearer {key}"}

    def request(self, method, path, **options):
        response = self.http.request(method, path, **options)
        if not response.is_success:
            raise HttpError(response.status_code, response.text)
        return response

    def api(self, method, path, **parameters):
        return self.request(method, f"/api{path}", params=parameters, headers=self.authorization).json()

    def sandboxes(self, **filters):
        return self.api("GET", "/sandbox/paginated", limit=200, **filters)["items"]

    def preview(self, link, path):
        headers = {"Host": urlsplit(link.url).netloc, "x-daytona-preview-token": link.token}
        return self.request("GET", path, headers=headers).content

    def ssh(self, token, command, data):
        host, port = self.ssh_address.split(":")
        options = ["BatchMode=yes", "StrictHostKeyChecking=no", "UserKnownHostsFile=/dev/null", "LogLevel=ERROR"]
        ssh = ["ssh", "-F/dev/null", *(f"-o{option}" for option in options), "-p", port, "-l", token, host, command]
        result = subprocess.run(ssh, input=data, capture_output=True, timeout=CLIENT_TIMEOUT_S, check=False)
        if result.returncode == SSH_CONNECTION_FAILED:
            raise Unavailable(f"ssh: {result.stderr.decode()}")
        return result.returncode, (result.stdout + result.stderr).decode()
