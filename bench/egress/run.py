"""Measures the cost of egress rules and the egress log, beside a sandbox without a policy, on gVisor.

Run as root. The cluster and the server that its sandboxes contact each get a new network namespace.
"""

import argparse
import contextlib
import json
import os
import statistics
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parents[1]))
from dev_cluster import start_cluster

HERE = Path(__file__).resolve().parent
HOST = "api.example.org"
HTTP_RULES = [f"--egress-rule=allow GET {HOST}/{number}/**" for number in range(20)]
POLICIES = {
    "No policy": [],
    "Log": ["--egress-log"],
    "20 denied networks": [f"--egress-rule=deny 192.0.2.{2 * number}" for number in range(20)],
    "Allowed host": [f"--egress-rule=allow {HOST}", "--egress-default-deny"],
    "20 denied hosts": [f"--egress-rule=deny {number}.example.org" for number in range(20)],
    "20 HTTP rules": [*HTTP_RULES, "--egress-default-deny"],
    "20 HTTP rules and log": [*HTTP_RULES, "--egress-default-deny", "--egress-log"],
}
CERTIFICATES = f"""
new='openssl req -x509 -days 1 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes'
$new -subj /CN=CA -keyout ca.key -out ca.pem -addext keyUsage=keyCertSign
$new -subj /CN={HOST} -keyout host.key -out host.pem -CA ca.pem -CAkey ca.key \\
    -addext basicConstraints=CA:FALSE -addext subjectAltName=DNS:{HOST}
"""
NETWORK = """
until [ "$(readlink /proc/$1/ns/net)" != "$(readlink /proc/$$/ns/net)" ]; do sleep 0.05; done
ip link set lo up
ip link add up0 type veth peer name down0 netns $1
ip address add 198.51.100.2/24 dev up0
ip link set up0 up
nsenter --target $1 --net sh -ec 'ip address add 198.51.100.1/24 dev down0; ip link set down0 up'
ip route add default via 198.51.100.1
echo nameserver 198.51.100.1 > resolv.conf
mount --bind resolv.conf /etc/resolv.conf
"""


def run(*command: str) -> str:
    result = subprocess.run(command, capture_output=True, text=True, check=False)
    if result.returncode:
        sys.exit(f"{command[0]} failed: {result.stdout}{result.stderr}")
    return result.stdout.strip()


@contextlib.contextmanager
def background(*command: str) -> Iterator[subprocess.Popen[bytes]]:
    with subprocess.Popen(command, stdout=subprocess.DEVNULL) as process:
        try:
            yield process
        finally:
            process.terminate()


@contextlib.contextmanager
def cluster(atoll: str) -> Iterator[None]:
    """Starts the server in the working directory and a node, and points the CLI at the node."""
    run("sh", "-ec", CERTIFICATES)
    os.environ["SSL_CERT_FILE"] = os.path.abspath("ca.pem")
    with background("unshare", "--net", sys.executable, str(HERE / "server.py")) as server:
        run("sh", "-ec", NETWORK, "sh", str(server.pid))
        with start_cluster(atoll, "--nodes=1", "--runtime=gvisor") as dev:
            os.environ.pop("ATOLL_PROFILE", None)
            os.environ.update(DAYTONA_API_URL=dev.nodes[0]["http"] + "/api", DAYTONA_API_KEY=dev.key)
            yield


def measure(atoll: str, rounds: int) -> None:
    sandboxes = {name: run(atoll, "sandbox", "create", *options) for name, options in POLICIES.items()}
    client = ["python3", "-c", (HERE / "client.py").read_text(), HOST, Path("ca.pem").read_text()]
    results: dict[str, list[dict[str, float]]] = {name: [] for name in POLICIES}
    for _ in range(rounds):
        for name, sandbox in sandboxes.items():
            results[name].append(json.loads(run(atoll, "sandbox", "exec", sandbox, "--", *client)))
    columns = list(results["No policy"][0])
    print(f"| Median, ms | {' | '.join(columns)} |\n|---|{'---:|' * len(columns)}")
    for name, rows in results.items():
        medians = (f"{statistics.median(row[column] for row in rows):.3f}" for column in columns)
        print(f"| {name} | {' | '.join(medians)} |")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("atoll", type=os.path.abspath, help="the atoll binary")
    parser.add_argument("--rounds", type=int, default=15)
    parser.add_argument("--unshared", action="store_true", help=argparse.SUPPRESS)
    args = parser.parse_args()
    if not args.unshared:
        os.execvp("unshare", ["unshare", "--net", "--mount", sys.executable, *sys.argv, "--unshared"])
    with tempfile.TemporaryDirectory() as directory:
        os.chdir(directory)
        # The node drops its privileges.
        os.chmod(directory, 0o755)
        with cluster(args.atoll):
            measure(args.atoll, args.rounds)


if __name__ == "__main__":
    main()
