"""Every method that an unmodified Python SDK, of whatever version, has on its client and on a sandbox itself. See clients.py."""

import contextlib
import inspect
import os
import time
import urllib.error
import urllib.parse
import urllib.request
from datetime import datetime, timedelta, timezone
from typing import Any

from daytona import CreateSandboxFromSnapshotParams

from clients import FAR, MODE, NAME, REGION, VERSION, Watched, api, client, deleted, far, finish, refused, said, three, two, unclosed, until

HOME = "/home/daytona"
LABELS = {"control": NAME}


def state(of: Watched) -> str:
    """As the object has it: nothing is asked."""
    return str(getattr(of.state, "value", of.state))


def is_now(held: Watched, expected: str) -> None:
    assert (actual := api(f"/sandbox/{held.id}")["state"]) == expected, actual
    # An event that arrives after the response briefly reverts the SDK's cached state.
    until(lambda: state(held), expected)


def shown() -> Any:
    return api(f"/sandbox/{sandbox.id}")


def fetched(url: str, headers: dict[str, str] | None = None, data: bytes | None = None) -> tuple[int, bytes]:
    """Not every resolver knows *.localhost: the node's address is dialled and the link's host named in a header."""
    link = urllib.parse.urlsplit(url)
    request = urllib.request.Request(f"{FAR}{link.path or '/'}?{link.query}", data, {"Host": link.netloc, **(headers or {})})
    try:
        with urllib.request.urlopen(request, timeout=20) as answer:
            return answer.status, answer.read()
    except urllib.error.HTTPError as error:
        return error.code, error.read()


def sockets() -> set[str]:
    found = set()
    for descriptor in os.listdir("/proc/self/fd"):
        with contextlib.suppress(FileNotFoundError):
            found.add(os.readlink(f"/proc/self/fd/{descriptor}"))
    return {name for name in found if name.startswith("socket:")}


def always_listens() -> bool:
    """The first SDKs have no events, and the last ones listen while they wait."""
    try:
        from daytona.internal.event_dispatcher import SyncEventDispatcher
    except ImportError:
        return False
    return not hasattr(SyncEventDispatcher, "is_served")


unconnected = sockets()
sandbox, other = (far.create(CreateSandboxFromSnapshotParams(name=name, labels=dict(LABELS))) for name in (NAME, f"{NAME}-2"))
assert (sandbox.name, sandbox.target) == (NAME, REGION)
is_now(sandbox, "started")
assert far.get(NAME).id == sandbox.id
if far.has("find_one"):
    assert far.find_one(labels=LABELS).id in (sandbox.id, other.id)
assert sandbox.to_dict()["id"] == sandbox.id

# lists, as this version has them
if "labels" in inspect.signature(far.of.list).parameters:
    pages = [far.list(labels=LABELS, page=page, limit=1) for page in (1, 2)]
    assert [(page.total, page.total_pages) for page in pages] == [(2, 2)] * 2, pages
    assert {item.id for page in pages for item in page.items} == {sandbox.id, other.id}
    assert sandbox.id in [item.id for item in three.list().items]
else:
    from daytona import ListSandboxesQuery
    from daytona_api_client import SandboxListSortDirection as Direction
    from daytona_api_client import SandboxListSortField as Field

    def names(asked: Watched, **query: Any) -> list[str]:
        return [item.name for item in asked.list(ListSandboxesQuery(labels=LABELS, limit=1, **query))]

    for field in Field:
        if field.name.lower().startswith("unknown"):
            continue
        up, down = names(far, sort=field, order=Direction.ASC), names(three, sort=field, order=Direction.DESC)
        assert up == down[::-1] and sorted(up) == [NAME, other.name], (field, up, down)
    hour = timedelta(hours=1)
    now = datetime.now(timezone.utc)
    assert names(far, created_at_after=now - hour, created_at_before=now + hour, last_activity_after=now - hour, min_cpu=1, max_disk_gib=4096) == [other.name, NAME]
    assert names(far, created_at_after=now + hour) == []

# its settings come back as they were given
assert sandbox.set_labels({**LABELS, "a": "b c"}) == {**LABELS, "a": "b c"} == shown()["labels"]
sandbox.set_autostop_interval(31)
sandbox.set_auto_archive_interval(61)
sandbox.set_auto_delete_interval(91)
settings = shown()
assert (settings["autoStopInterval"], settings["autoArchiveInterval"], settings["autoDeleteInterval"]) == (31, 61, 91), settings
if sandbox.has("set_public"):
    for public in (True, False):
        sandbox.set_public(public)
        assert shown()["public"] == public
if sandbox.has("set_auto_pause_interval"):
    sandbox.set_auto_pause_interval(21)
    assert shown()["autoPauseInterval"] == 21
if sandbox.has("set_ttl"):
    sandbox.set_ttl(600)
    assert shown()["autoDestroyAt"] > settings["createdAt"]
    sandbox.set_ttl(0)
    assert "autoDestroyAt" not in shown()
if sandbox.has("update_network_settings"):
    for blocked in (True, False):
        sandbox.update_network_settings(network_block_all=blocked)
        assert sandbox.network_block_all == blocked
two.get(sandbox.id).set_autostop_interval(32)
sandbox.refresh_data()
assert sandbox.auto_stop_interval == 32

# use is seen
if sandbox.has("refresh_activity"):
    before = shown()["lastActivityAt"]
    time.sleep(0.01)
    sandbox.refresh_activity()
    sandbox.refresh_data()
    # Older ones don't show it.
    after = getattr(sandbox.of, "last_activity_at", None) or shown()["lastActivityAt"]
    assert after > before, (after, before)

# where it is and what it uses
assert (sandbox.get_user_home_dir(), sandbox.get_user_root_dir(), sandbox.get_work_dir()) == (HOME, HOME, HOME)
if sandbox.has("get_metrics"):
    assert sandbox.get_metrics_latest().mem_total > 0
    sample = sandbox.get_metrics()[-1]
    assert sample.cpu_count >= 1 and sample.mem_total > 0 and sample.disk_total > 0, sample
if sandbox.has("update_env"):
    sandbox.update_env({"LATER": "yes"})
    assert said(sandbox, "echo $LATER") == "yes"
said(sandbox, "mkdir /tmp/site && cd /tmp/site && echo 'def greet(): pass' > main.py && printf served > index.html")
lsp = sandbox.create_lsp_server("python", "/tmp/site")
lsp.start()
lsp.did_open("/tmp/site/main.py")
assert [symbol.name for symbol in lsp.document_symbols("/tmp/site/main.py")] == ["greet"]
lsp.stop()

# ways in
said(sandbox, "python3 -m http.server -d /tmp/site 3000 >/dev/null 2>&1 & timeout 60 sh -c 'until curl -s localhost:3000; do sleep 0.1; done'")
link = sandbox.get_preview_link(3000)
assert fetched(link.url, {"X-Daytona-Preview-Token": link.token}) == (200, b"served")
if sandbox.has("create_signed_preview_url"):
    link = sandbox.create_signed_preview_url(3000, 60)
    assert fetched(link.url) == (200, b"served")
    sandbox.expire_signed_preview_url(3000, link.token)
    assert (answer := fetched(link.url))[0] == 401, answer
access = sandbox.create_ssh_access(5)
assert api(f"/sandbox/ssh-access/validate?token={access.token}") == {"valid": True, "sandboxId": sandbox.id}
if VERSION < (0, 120):
    # Up to 0.115 the SDK looks for an answer within the answer, whoever gives it.
    assert "no attribute 'data'" in refused(sandbox.validate_ssh_access, access.token)
else:
    assert sandbox.validate_ssh_access(access.token).valid
sandbox.revoke_ssh_access(access.token)
assert not api(f"/sandbox/ssh-access/validate?token={access.token}")["valid"]
if sandbox.has("download_url"):
    form = b'--edge\r\nContent-Disposition: form-data; name="file"; filename="file"\r\n\r\nby link\r\n--edge--\r\n'
    assert (answer := fetched(sandbox.upload_url("/tmp/by-link"), {"Content-Type": "multipart/form-data; boundary=edge"}, form))[0] == 200, answer
    url = sandbox.download_url("/tmp/by-link")
    assert url.startswith(FAR) and fetched(url) == (200, b"by link"), url
    sandbox.rotate_signing_key()
    assert fetched(sandbox.download_url("/tmp/by-link")) == (200, b"by link")
    assert (answer := fetched(url))[0] == 401, answer

# another size
if sandbox.has("resize"):
    from daytona import Resources

    sandbox.resize(Resources(cpu=2, memory=2))
    assert (sandbox.cpu, sandbox.memory) == (2, 2)
    is_now(sandbox, "started")
    assert "stop" in refused(sandbox.resize, Resources(memory=1))
    assert "grow" in refused(sandbox.resize, Resources(disk=sandbox.disk + 1))
    assert "grow" in refused(sandbox.resize, Resources(disk=1))

# copies of its disk
said(sandbox, f"echo kept > {HOME}/kept")
for method in filter(sandbox.has, ("create_snapshot", "_experimental_create_snapshot")):
    name = f"{NAME}-{method}".replace("_", "")
    getattr(sandbox, method)(name)
    copy = far.create(CreateSandboxFromSnapshotParams(snapshot=name))
    assert said(copy, f"cat {HOME}/kept") == "kept"
    deleted(copy)
    far.snapshot.delete(far.snapshot.get(name))
for method in filter(sandbox.has, ("fork", "_experimental_fork")):
    fork = getattr(sandbox, method)(f"{NAME}-fork")
    assert (fork.name, said(fork, f"cat {HOME}/kept")) == (f"{NAME}-fork", "kept")
    deleted(fork)

# its life
if sandbox.has("pause"):
    sandbox.pause()
    is_now(sandbox, "paused")
    sandbox.start()
    is_now(sandbox, "started")
elif VERSION < (0, 170):
    # Somebody else pauses it: a state that this SDK has no word for.
    api(f"/sandbox/{sandbox.id}/pause", "POST")
    until(lambda: state(far.get(sandbox.id)), "stopped")
    assert [state(item) for item in far.list(labels=LABELS).items if item.id == sandbox.id] == ["stopped"]
    sandbox.start()
    assert state(sandbox) == "started" == shown()["state"]
held = [each.get(sandbox.id) for each in (far, three)] if always_listens() else []
sandbox.stop()
is_now(sandbox, "stopped")
# What others hold changes by the event alone.
until(lambda: [state(each) for each in held], ["stopped"] * len(held))
if sandbox.has("resize"):
    disk = sandbox.disk
    sandbox.resize(Resources(cpu=1, memory=1, disk=disk + 1))
    sandbox.wait_for_resize_complete()
    assert (sandbox.cpu, sandbox.disk) == (1, disk + 1)
    is_now(sandbox, "stopped")
sandbox.archive()
until(lambda: shown()["state"], "archived")
sandbox.start()
if sandbox.has("recover"):
    sandbox.recover()
is_now(sandbox, "started")
assert said(sandbox, f"cat {HOME}/kept") == "kept"
deleted(sandbox)

# the same by the client, and waiting for what somebody else has asked for
far.stop(other)
is_now(other, "stopped")
api(f"/sandbox/{other.id}/start", "POST")
other.wait_for_sandbox_start()
is_now(other, "started")
api(f"/sandbox/{other.id}/stop", "POST")
other.wait_for_sandbox_stop()
is_now(other, "stopped")
far.start(other)
is_now(other, "started")
assert said(other, "echo again") == "again"
deleted(other, lambda: far.delete(other))

# clients that are left or closed keep no connection
if MODE == "async":
    entered = client(FAR)
    assert "not found" in refused(entered.__aenter__().get, other.id)
    assert sockets() - unconnected
    unclosed.remove(entered)
    entered.__aexit__(None, None, None)
    while unclosed:
        unclosed.pop().close()
    until(lambda: sockets() - unconnected, set())
finish()
