"""Builds the cases with Atoll, and compares the images with the recorded results.

Arguments: the atoll binary, a regular expression for the cases' `FILE/NAME`, an API key, and a node's URL.
The cluster's CA must be among the system's, because the SDK uploads files."""

import contextlib
import difflib
import hashlib
import json
import re
import subprocess
import sys
import tempfile
import time
import urllib.error
import urllib.request
import uuid
from concurrent.futures import ThreadPoolExecutor
from functools import cache
from pathlib import Path

import cases
import context
import listing

CONCURRENT_BUILDS = 4
POLL_INTERVAL_S = 0.2
RETRY_TIMEOUT_S = 60

atoll, selection, key, node = sys.argv[1:5]
url = context.serve()
# Runs that share a cluster must not share snapshot names.
suffix = uuid.uuid4().hex[:8]


class BuildError(Exception):
    pass


def send(method, address, data=None, authorization=f"Bearer {key}", retried=(503,)):
    headers = {"Authorization": authorization, "Content-Type": "application/json"} if authorization else {}
    deadline = time.monotonic() + RETRY_TIMEOUT_S
    while True:
        try:
            with urllib.request.urlopen(urllib.request.Request(address, data, headers, method=method)) as response:
                return response.read()
        except urllib.error.HTTPError as error:
            if error.code not in retried or time.monotonic() > deadline:
                raise
        time.sleep(POLL_INTERVAL_S)


def api(method, path, body=None):
    return json.loads(send(method, f"{node}/api{path}", None if body is None else json.dumps(body).encode()) or "null")


@cache
def upload_context():
    archive = context.tar(context.entries())
    sha256 = hashlib.sha256(archive).hexdigest()
    upload = api("POST", "/v2/build-contexts", {"bytes": len(archive), "sha256": sha256})
    if upload["state"] != "ready":
        send("PUT", upload["parts"][0]["url"], archive, authorization=None)
        api("POST", f"/v2/build-contexts/{upload['id']}/complete", {})
    return sha256


def with_suffix(dockerfile):
    return re.sub(r"\bcase-[a-z-]+", rf"\g<0>-{suffix}", dockerfile)


def start_build(case, client, name):
    dockerfile = with_suffix(case.dockerfile(url))
    if client == "api":
        build_info = {"dockerfileContent": dockerfile, "contextHashes": [upload_context()]}
        try:
            api("POST", "/snapshots", {"name": name, "buildInfo": build_info})
        except urllib.error.HTTPError as error:
            raise BuildError(error.read().decode()) from error
        return
    with tempfile.TemporaryDirectory() as directory:
        context.write(Path(directory), dockerfile, case.files())
        path = Path(directory, "Dockerfile")
        if client == "cli":
            command = [atoll, "snapshot", "create", name, f"--dockerfile={path}"]
            result = subprocess.run([*command, f"--api-url={node}/api", f"--api-key={key}"], capture_output=True)
            if result.returncode:
                raise BuildError(result.stderr.decode())
        else:
            from daytona import CreateSnapshotParams, Daytona, DaytonaConfig, Image

            # The SDK reads every file, even an ignored one.
            Path(directory, "src/dangling").unlink()
            daytona = Daytona(DaytonaConfig(api_key=key, api_url=f"{node}/api"))
            daytona.snapshot.create(CreateSnapshotParams(name=name, image=Image.from_dockerfile(path)))


def snapshot_name(case, client):
    return with_suffix(case.image) + ("" if client == case.clients[0] else f"-{client}")


def delete(name):
    # A Dockerfile that was refused has no snapshot.
    with contextlib.suppress(urllib.error.HTTPError):
        api("DELETE", f"/snapshots/{name}")


def build(case, client):
    """Builds a snapshot and describes its image, which it pulls from the node's registry."""
    name = snapshot_name(case, client)
    start_build(case, client, name)
    while (snapshot := api("GET", f"/snapshots/{name}"))["state"] != "active":
        if snapshot["state"] in ("error", "build_failed"):
            raise BuildError(snapshot["errorReason"])
        time.sleep(POLL_INTERVAL_S)
    repository, digest = snapshot["ref"].partition("/")[2].split("@")

    def pull(path):
        # The registry caches the organization's digests, so it may not know a new image yet.
        return send("GET", f"{node}/v2/{repository}/{path}", retried=(404, 503))

    return listing.describe(json.loads(pull(f"manifests/{digest}")), lambda blob: pull(f"blobs/{blob}"))


def check(case, client, bases, is_base):
    """Returns the image's description, and a report if it is not as expected."""
    bases = [future.result()[0] for future in bases]
    if not all(bases):
        return {}, f"=== {case.name} {client}\nits base was not built"
    try:
        lines, reason = build(case, client), ""
        answer = listing.answer(lines, bases[0] if bases else {})
    except BuildError as error:
        lines, reason = {}, str(error)
        line = re.search(r"Dockerfile line (\d+)", reason)
        answer = f"fails at line {line[1]}\n" if line else "fails\n"
    if not is_base:
        delete(snapshot_name(case, client))
    diff = difflib.unified_diff(case.expected.splitlines(True), answer.splitlines(True), "expected", "built", n=0)
    report = "".join(diff)
    return lines, report and f"=== {case.name} {client}\n{report}{reason}"


def main():
    named = {f"{path.stem}/{case.name}": case for path, in_file in cases.read_all().items() for case in in_file}
    wanted = {case.image for name, case in named.items() if re.search(selection, name)}
    assert wanted, f"no case matches {selection}"
    all_bases = set()
    for case in reversed(named.values()):
        if case.image in wanted | all_bases:
            all_bases.update(case.bases)
    upload_context()
    by_image, futures = {}, []
    with ThreadPoolExecutor(CONCURRENT_BUILDS) as pool:
        for case in (case for case in named.values() if case.image in wanted | all_bases):
            for client in case.clients:
                bases = [by_image[base] for base in case.bases]
                futures.append(pool.submit(check, case, client, bases, case.image in all_bases))
                by_image.setdefault(case.image, futures[-1])
    for image in all_bases:
        delete(with_suffix(image))
    reports = [report for future in futures if (report := future.result()[1])]
    print(*reports, f"{len(futures) - len(reports)} of {len(futures)} builds are as expected", sep="\n")
    if reports:
        sys.exit(1)
    print("STORY COMPLETE")


main()
