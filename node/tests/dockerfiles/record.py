"""Records BuildKit's results in cases/. Arguments: buildctl and its options, such as `buildctl --addr=unix://PATH`."""

import json
import re
import subprocess
import sys
import tempfile
from pathlib import Path

import cases
import context
import listing


def build(case, scratch, url, digests):
    """Returns the image's description, or the line at which the build failed."""
    directory, layout = scratch / f"{case.name}.context", scratch / case.image
    # With this directive, BuildKit would download its frontend from a registry.
    context.write(directory, re.sub(r"\A# syntax=.*\n", "", case.dockerfile(url)), case.files())
    command = [*sys.argv[1:], "build", "--frontend=dockerfile.v0", "--progress=plain"]
    command += [f"--local=context={directory}", f"--local=dockerfile={directory}"]
    command += [f"--output=type=oci,tar=false,dest={layout}"]
    for base in case.bases:
        command += [
            f"--oci-layout={base}={scratch / base}",
            f"--opt=context:{base}=oci-layout://{base}@{digests[base]}",
        ]
    result = subprocess.run(command, capture_output=True, text=True, check=False)
    if result.returncode:
        print(case.name, result.stderr.splitlines()[-1])
        line = re.search(r"^Dockerfile:(\d+)", result.stderr, re.MULTILINE)
        return f"fails at line {line[1]}\n" if line else "fails\n"

    def read_blob(digest):
        return (layout / "blobs" / digest.replace(":", "/")).read_bytes()

    digests[case.image] = json.loads((layout / "index.json").read_text())["manifests"][0]["digest"]
    return listing.describe(json.loads(read_blob(digests[case.image])), read_blob)


def main():
    url, digests, images = context.serve(), {}, {}
    with tempfile.TemporaryDirectory() as scratch:
        for path, in_file in cases.read_all().items():
            for case in in_file:
                result = images[case.image] = build(case, Path(scratch), url, digests)
                base = images[case.bases[0]] if case.bases else {}
                case.sections["buildkit"] = result if isinstance(result, str) else listing.answer(result, base)
            cases.write(path, in_file)


main()
