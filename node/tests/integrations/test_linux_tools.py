"""Runs Debian's bwrap and strace, which the default snapshot lacks, as docs/reference/linux.md describes them."""

import os

import pytest
from daytona import CreateSandboxFromSnapshotParams, Daytona

BWRAP = "bwrap --unshare-user --unshare-pid --ro-bind / / --dev /dev --bind /tmp/work /tmp/work"


def run(sandbox, command):
    response = sandbox.process.exec(command, timeout=120)
    assert response.exit_code == 0, response.result
    return response.result.strip()


@pytest.fixture
def sandbox(isolation):
    sandbox = Daytona().create(CreateSandboxFromSnapshotParams(labels={"atoll/isolation": isolation}))
    try:
        sandbox.fs.upload_file(os.environ["ATOLL_LINUX_TOOLS"], "/tmp/tools.tar")
        run(sandbox, "sudo tar -xf /tmp/tools.tar -C / --skip-old-files && mkdir /tmp/work")
        assert run(sandbox, "id -u") != "0"
        yield sandbox
    finally:
        sandbox.delete()


@pytest.mark.parametrize(
    ("isolation", "options"), [("shared-kernel", "--unshare-net"), ("gvisor", "--unshare-net --proc /proc")]
)
def test_bwrap_confines_a_command(sandbox, options):
    output = run(sandbox, f"{BWRAP} {options} sh -c 'echo $$ >/tmp/work/pid && ! touch /tmp/outside'")

    assert "Read-only file system" in output
    assert run(sandbox, "cat /tmp/work/pid") == "2"


@pytest.mark.parametrize("isolation", ["shared-kernel", "gvisor"])
def test_root_attaches_strace_to_a_user_process(sandbox):
    # The process opens a file and exits as soon as it is traced.
    tracee = "until grep -q ^TracerPid:.[1-9] /proc/$$/status; do sleep 0.1; done; : </etc/debian_version"

    trace = run(sandbox, f"sh -c '{tracee}' & sudo strace -e trace=openat -p $!")

    assert 'openat(AT_FDCWD, "/etc/debian_version", O_RDONLY' in trace
    assert "exited with 0" in trace
