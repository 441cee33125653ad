"""The clients of the scripts that call every method of an unmodified Python SDK outside a sandbox, and the check that they do.

Their arguments: `sync` or `async`, API key, the base URL of a node outside the region `eu`, and those of two nodes in it.
Everything is made in `eu`, so the first node owns none of it. Only calls through that node count: the others are witnesses."""

import asyncio
import inspect
import json
import sys
import threading
import time
import urllib.request
import uuid
from collections.abc import Callable
from importlib.metadata import version
from pathlib import Path
from typing import Any

import daytona

MODE, KEY, FAR, SECOND, THIRD = sys.argv[1:]
REGION = "eu"
VERSION = tuple(int(part) for part in version("daytona").split(".")[:2])
SCRIPT = Path(sys.argv[0]).stem
# Nobody else's, not even that of an earlier run which failed.
NAME = f"{SCRIPT}-{uuid.uuid4().hex[:12]}".replace("_", "-")
PATIENCE_S = 60
# Which script fails if a method, or one of a class, is not called. For all the rest it is `control`.
CALLED_BY = {
    "VolumeService": "volumes",
    "SecretService": "secret_service",
    "Sandbox.update_secrets": "secret_service",
    "SnapshotService": "snapshots",
    "WarmPoolService": "snapshots",
}

called: set[str] = set()
unclosed: list["Watched"] = []
# It runs between calls too, as a program's own would: events arrive on it.
loop = asyncio.new_event_loop()
threading.Thread(target=loop.run_forever, daemon=True).start()


class Watched:
    """An object of the SDK that notes which methods are called. Those of the asynchronous SDK block, so one script serves both."""

    def __init__(self, of: Any, calls: set[str]) -> None:
        self.of = of
        self.calls = calls

    def __getattr__(self, name: str) -> Any:
        value = getattr(self.of, name)
        if not inspect.isroutine(value):
            return self.watch(value)

        def call(*arguments: Any, **named: Any) -> Any:
            self.calls.add(f"{label(type(self.of))}.{name}")
            plain = [each.of if isinstance(each, Watched) else each for each in arguments]
            return self.watch(completed(lambda: value(*plain, **named)))

        return call

    def has(self, name: str) -> bool:
        return hasattr(self.of, name)

    def watch(self, value: Any) -> Any:
        return Watched(value, self.calls) if is_of_the_sdk(type(value)) else value


def client(base: str) -> Watched:
    kind = {"sync": daytona.Daytona, "async": daytona.AsyncDaytona}[MODE]
    config = daytona.DaytonaConfig(api_key=KEY, api_url=f"{base}/api", target=REGION)
    made = Watched(completed(lambda: kind(config)), called if base == FAR else set())
    unclosed.append(made)
    return made


def completed(call: Callable[[], Any]) -> Any:
    async def on_the_loop() -> Any:
        value = call()
        if hasattr(value, "__aiter__"):
            return [item async for item in value]
        return await value if inspect.isawaitable(value) else value

    return asyncio.run_coroutine_threadsafe(on_the_loop(), loop).result() if MODE == "async" else call()


def is_of_the_sdk(kind: type) -> bool:
    return kind.__module__.startswith(f"daytona._{MODE}.")


def label(kind: type) -> str:
    return kind.__name__.removeprefix("Async")


def api(path: str, method: str = "GET") -> Any:
    """What a witness says, without the SDK: its setters remember what they were given, whatever the answer."""
    request = urllib.request.Request(f"{SECOND}/api{path}", headers={"Authorization": f"Bearer {KEY}"}, method=method)
    with urllib.request.urlopen(request, timeout=PATIENCE_S) as answer:
        return json.loads(answer.read() or "null")


def refused(call: Callable[..., object], *arguments: object) -> str:
    try:
        answer = call(*arguments)
    except Exception as error:
        # Some services let the errors of their generated client through.
        if not type(error).__module__.startswith("daytona"):
            raise
        return str(error)
    raise AssertionError(f"not refused: {answer}")


def until(look: Callable[[], object], expected: object) -> None:
    deadline = time.monotonic() + PATIENCE_S
    while (seen := look()) != expected:
        assert time.monotonic() < deadline, f"{seen!r} has not become {expected!r}"
        time.sleep(0.05)


def said(sandbox: Watched, command: str) -> str:
    assert sandbox.target == REGION, sandbox.target
    ran = sandbox.process.exec(command)
    assert ran.exit_code == 0, ran
    return str(ran.result).strip()


def deleted(sandbox: Watched, delete: Callable[[], object] | None = None) -> None:
    try:
        (delete or sandbox.delete)()
    except daytona.DaytonaError as error:
        # Up to 0.110 the SDK looks at a sandbox once more when it has deleted it.
        assert VERSION < (0, 115) and "not found" in str(error), error
    assert "not found" in refused(two.get, sandbox.id)


def methods(kind: type) -> set[str]:
    """Without what it inherits from pydantic and the generated client."""
    functions = inspect.getmembers(kind, inspect.isfunction)
    own = {name for name, _ in functions if any(name in vars(base) for base in kind.__mro__ if is_of_the_sdk(base))}
    public = {name for name in own if not name.startswith("_") or name.startswith(("_experimental", "__aenter", "__aexit"))}
    return {f"{label(kind)}.{name}" for name in public - {"model_post_init"}}


def finish() -> None:
    kinds = [type(far.of), daytona.AsyncSandbox if MODE == "async" else daytona.Sandbox]
    kinds += [type(service) for name, service in vars(far.of).items() if not name.startswith("_") and is_of_the_sdk(type(service))]
    offered = {method for kind in kinds for method in methods(kind)}
    due = {method for method in offered if CALLED_BY.get(method, CALLED_BY.get(method.split(".")[0], "control")) == SCRIPT}
    assert due and due <= called, f"not called: {sorted(due - called)}"
    if MODE == "async":
        for each in unclosed:
            each.close()
    print(f"daytona {version('daytona')} {MODE}: all {len(due)} methods of {SCRIPT}")
    print("STORY COMPLETE")


far, two, three = client(FAR), client(SECOND), client(THIRD)
