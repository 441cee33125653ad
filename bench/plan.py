"""Lists the steps that measure a release, and the rows of RESULTS.md that come from their output."""

import re
from collections.abc import Iterator
from dataclasses import dataclass, replace

import raw_tables
from figures import Figure

SHARED, GVISOR = "shared", "gvisor"


@dataclass(frozen=True)
class Step:
    # A bash command. It gets ATOLL, ATOLL_BENCH, IMAGE_TREE and an empty directory SCRATCH.
    command: str
    # An estimate for two cores.
    minutes: float
    # Whether it needs runsc in PATH, and as a runtime of Docker.
    needs_runsc: bool = False


def run_sh(benchmark: str, minutes: float) -> Step:
    return Step(f"bench/run.sh {benchmark}", minutes)


def run_sh_on_gvisor(benchmark: str, minutes: float) -> Step:
    return Step(f"RUNTIME=gvisor bench/run.sh {benchmark}", minutes, needs_runsc=True)


OPERATIONS = 'bench/gvisor_operations.py --atoll "$ATOLL" --runtime'
# The image consists of the default snapshot and a source tree.
IMAGES = """container=$(docker create atoll-base:latest true)
trap 'docker rm "$container" >&2' EXIT
docker export "$container" | tar -x -C "$SCRATCH"
bench/images.py --atoll "$ATOLL" --rounds 1 --root "$SCRATCH" --command 'python3 -c "import json"' "$IMAGE_TREE" """
OVERLOAD = 'bench/overload.py --atoll "$ATOLL" --write-mib 100 --workloads'

# The steps that saturate the disk come last, so that their writeback disturbs no other step.
STEPS = {
    "create": run_sh("create", 2),
    "create-gvisor": run_sh_on_gvisor("gvisor-create", 3.5),
    "burst": run_sh("burst", 0.5),
    "burst-gvisor": run_sh_on_gvisor("burst", 1.5),
    "operations": Step(f"{OPERATIONS} embedded", 1.5),
    "operations-gvisor": Step(f"{OPERATIONS} gvisor", 2, needs_runsc=True),
    "projects": Step('bench/gvisor_project.py --atoll "$ATOLL"', 6, needs_runsc=True),
    "e2b": run_sh("e2b", 0.5),
    "idle": run_sh("idle", 1.5),
    "preview": run_sh("preview", 2.5),
    # This benchmark selects gVisor by label, on nodes that offer both levels.
    "idle-preview-gvisor": Step("bench/run.sh gvisor", 3.5, needs_runsc=True),
    "ssh": run_sh("ssh", 1),
    "commit": run_sh("commit", 1.5),
    "loss": run_sh("loss", 3),
    "loss-gvisor": run_sh_on_gvisor("loss", 3),
    "spread": Step('bench/scale.py spread --atoll "$ATOLL" --rounds 1 --seconds 5', 6),
    "forks": run_sh("forks", 2),
    "forks-gvisor": run_sh_on_gvisor("forks", 5.5),
    "images": Step(f"{IMAGES}--runtime embedded", 4.5),
    "images-gvisor": Step(f"{IMAGES}--runtime gvisor", 4.5, needs_runsc=True),
    "database": run_sh_on_gvisor("database", 6.5),
    "database-postgresql": run_sh_on_gvisor("database-postgresql", 2.5),
    "database-tenfold": run_sh_on_gvisor("database-tenfold", 6.5),
    "overload-files": Step(f"{OVERLOAD} files", 3.5),
    "overload-fsync": Step(f"{OVERLOAD} fsync", 4),
    "overload-files-gvisor": Step(f"{OVERLOAD} files --runtime gvisor", 6, needs_runsc=True),
    "overload-fsync-gvisor": Step(f"{OVERLOAD} fsync --runtime gvisor", 5, needs_runsc=True),
}


@dataclass(frozen=True)
class Reference:
    title: str
    # A pattern for the reference's name in the raw table.
    pattern: str


RUNC = Reference("Docker", r"Docker( with runc)?|`docker (run -d|commit)`.*")
RUNSC = Reference("Docker with runsc", r"Docker with runsc|`docker run --runtime runsc`")
NGINX = Reference("nginx", "nginx to .*")
ETCD = Reference("etcd", "etcd, .*")
OPENSSH = Reference("OpenSSH", "sshd on the host")
SMALL_CLUSTER = Reference("3 nodes", raw_tables.SMALL_CLUSTER)
DAYTONA_API = Reference("Daytona API", "Daytona API")
IDLE = Reference("Idle", "idle")
SMALL_DATABASE = Reference("10 MiB", "10 MiB")


@dataclass(frozen=True)
class Source:
    """Selects a figure from the output of a step."""

    step: str
    # A pattern for the whole label.
    label: str
    reference: Reference | None = None
    # A bound on the value or, with the unit ×, on its ratio to the reference.
    target: str = ""
    # Selects the p99, which is the maximum of fewer than 100 samples.
    is_slowest: bool = False
    # Set if the benchmark drops failed samples, which would improve the figure.
    required_samples: int | None = None

    def extract(self, output: str) -> Figure:
        rows = [row for row in raw_tables.parse(output) if re.fullmatch(self.label, row.label)]
        if self.reference:
            rows = [row for row in rows if row.reference and re.fullmatch(self.reference.pattern, row.reference_name)]
        if not rows:
            beside = f" beside {self.reference.title}" if self.reference else ""
            raise raw_tables.ParseError(f"no row matches '{self.label}'{beside}")
        row = rows[0] if self.reference else replace(rows[0], reference="")
        figure = raw_tables.to_figure(replace(row, median=row.p99) if self.is_slowest else row)
        if self.required_samples not in (None, figure.samples):
            raise raw_tables.ParseError(f"only {figure.samples} of {self.required_samples} samples succeeded")
        return figure

    def on_gvisor(self, reference: Reference | None = None, target: str = "") -> "Source":
        """Returns the same row of the step's gVisor variant."""
        return replace(self, step=f"{self.step}-gvisor", reference=reference or self.reference, target=target)


@dataclass(frozen=True)
class Row:
    key: str
    title: str
    # The anchor of the section that describes the method.
    section: str
    shared: Source | None
    gvisor: Source | None = None

    def sources(self) -> Iterator[tuple[str, Source]]:
        """Yields the key and the source of each figure."""
        for level, source in (SHARED, self.shared), (GVISOR, self.gvisor):
            if source:
                yield f"{self.key}.{level}", source


def both(shared: Source, reference: Reference | None = None, target: str = "") -> tuple[Source, Source]:
    return shared, shared.on_gvisor(reference, target)


def database_row(step: str, key: str, title: str, label: str, target: str = "") -> Row:
    """A target that is a ratio refers to the small database."""
    reference = SMALL_DATABASE if target.endswith("×") else None
    return Row(f"{step}-{key}", title, "databases", None, Source(step, f".*: {label}", reference, target))


SAVE, LOAD = "restore point after one commit", "650 commits .* every (30|60) s"
CREATE = "create → first exec response"
ROWS = [
    Row(
        "create",
        "Create and run a first command",
        "creates",
        Source("create", f"{CREATE}, through another node", RUNC, "≤ 0.05 ×"),
        Source("create-gvisor", f"{CREATE}, one create per second", RUNSC, "≤ 0.2 ×"),
    ),
    Row(
        "consecutive",
        "The same, 50 in a row",
        "creates",
        None,
        Source("create-gvisor", f"{CREATE}, 50 consecutive creates", RUNSC, "≤ 0.2 ×"),
    ),
    Row(
        "spread",
        "The same, through any of 50 nodes",
        "scale",
        Source("spread", "50 nodes: create and first command through any node", SMALL_CLUSTER, "≤ 2 ×"),
    ),
    Row(
        "burst",
        "Each of 100 concurrent creates",
        "creates",
        *both(Source("burst", "100 concurrent creates, each", target="≤ 700 ms", required_samples=300)),
    ),
    Row(
        "command",
        "Run a command",
        "commands-and-files",
        *both(Source("operations", "a later command", RUNC, "≤ 0.067 ×"), RUNSC),
    ),
    Row(
        "e2b-command",
        "The same, as E2B's SDKs send it",
        "commands-and-files",
        Source("e2b", "second exec, E2B API", DAYTONA_API, "≤ 1.2 ×"),
    ),
    Row(
        "tree",
        "Copy, search and delete a tree",
        "commands-and-files",
        *both(Source("operations", "copy, search and delete a tree", RUNC, "≤ 1 ×"), target="≤ 5 ×"),
    ),
    Row(
        "project",
        "Install, build and test a Node.js project",
        "commands-and-files",
        None,
        Source("projects", "install, build and test a Node.js project", RUNSC, "≤ 1 ×"),
    ),
    Row("pause", "Pause", "pauses-and-forks", *both(Source("operations", "pause, until the response"))),
    Row("resume", "Resume", "pauses-and-forks", *both(Source("operations", "resume"))),
    Row("fork", "Fork", "pauses-and-forks", *both(Source("forks", "fork after changing one line", RUNC, "≤ 200 ms"))),
    Row(
        "forks",
        "100 forks",
        "pauses-and-forks",
        *both(Source("forks", "100 forks, later batches", target="≤ 3 s"), target="≤ 3 s"),
    ),
    database_row("database", "save", f"SQLite, 1,000 MiB: {SAVE}", SAVE, "≤ 2 ×"),
    database_row("database", "load-written", "… bytes written for 650 commits", f"{LOAD}, written", "≤ 150 MiB"),
    database_row("database", "stall", "… their longest stall", f"{LOAD}, longest stall", "≤ 200 ms"),
    database_row("database", "fork-write", "… first write in a fork", "first write in a fork", "≤ 2 ×"),
    database_row("database-tenfold", "save", f"SQLite, 10,000 MiB: {SAVE}", SAVE, "≤ 2 ×"),
    database_row("database-postgresql", "save", f"PostgreSQL, 1,000 MiB: {SAVE}", SAVE, "≤ 2 ×"),
    Row(
        "new-image",
        "First command from a new image",
        "images",
        *both(Source("images", "First command from a new image", RUNC, "≤ 0.15 ×"), target="≤ 0.15 ×"),
    ),
    Row(
        "image-disk",
        "Disk for a second, similar image",
        "images",
        Source("images", "Extra disk for a second image, on a node that runs it", RUNC, "≤ 0.1 ×"),
    ),
    Row(
        "idle-memory",
        "Memory per idle sandbox",
        "memory",
        Source("idle", "host memory used per idle sandbox"),
        Source("idle-preview-gvisor", "on gVisor: host memory used by each of 50 idle sandboxes", RUNSC),
    ),
    Row("node-memory", "Memory of a node", "memory", Source("commit", "resident memory per node after the run")),
    Row(
        "preview",
        "Preview requests",
        "previews-and-ssh",
        Source("preview", "128 byte responses through the owner", NGINX, "≥ 1 ×"),
        Source("idle-preview-gvisor", "on gVisor: 128 byte responses through the owner", NGINX),
    ),
    Row(
        "forwarded-preview",
        "The same, through another node",
        "previews-and-ssh",
        Source("preview", "128 byte responses through another node", NGINX, "≥ 0.6 ×"),
    ),
    Row(
        "ssh",
        "SSH connection and command",
        "previews-and-ssh",
        Source("ssh", r"ssh connect \+ `true`, through another node", OPENSSH, "≤ 1.2 ×"),
    ),
    Row("writes", "API writes", "writes", Source("commit", "commits, 64 clients over all nodes", ETCD, "≥ 1 ×")),
    Row(
        "failover",
        "Failover, slowest",
        "failover",
        *both(Source("loss", "owner killed → .*", target="≤ 10 s", is_slowest=True), target="≤ 10 s"),
    ),
    Row("move", "Downtime of a planned move", "failover", *both(Source("loss", "planned move, .*", target="≤ 1 s"))),
    Row(
        "command-beside-copies",
        "Command beside 100 sandboxes that copy files",
        "overload",
        *both(Source("overload-files", ".*: other organization's command, median", IDLE, "≤ 3 ×"), target="≤ 3 ×"),
    ),
    Row(
        "create-beside-fsync",
        "Create beside 100 sandboxes that call `fsync`",
        "overload",
        *both(Source("overload-fsync", ".*: other organization's create, median", IDLE, "≤ 5 ×"), target="≤ 5 ×"),
    ),
    Row(
        "restore-point-age",
        "Their oldest restore point",
        "overload",
        *both(Source("overload-fsync", ".*: oldest (checkpoint|restore point)", target="≤ 60 s"), target="≤ 60 s"),
    ),
]
SOURCES = {key: source for row in ROWS for key, source in row.sources()}
