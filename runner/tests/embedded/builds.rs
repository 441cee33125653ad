//! Tests Dockerfile builds as a node runs them: over the runner socket, alongside the reconciler.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::Seek;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use atoll_images::build::{AnonymousAccess, BuildLimits, BuildRequest, BuildState, Builds, read_config};
use atoll_images::store::{Origin, Reference, Store, StoreConfig};
use atoll_reconciler::build_host::{SandboxBuildConfig, SandboxBuildHost};
use atoll_runtime::embedded::EmbeddedRuntime;
use atoll_runtime::remote::RemoteRuntime;
use atoll_runtime::{Image, Runtime};

use crate::TestCase;
use crate::host::{Host, IMAGE, run};
use crate::seam::Server;
use crate::world::{Harness, TIMEOUT, eventually, spec};

pub const TESTS: &[TestCase] = &[
    ("built_image_starts_sandboxes", becomes_an_image),
    ("rebuild_is_fully_cached", is_cached),
    ("build_step_sees_previous_changes", layers_preserve_changes),
    ("sdk_dockerfile_builds_on_base_snapshot", builds_on_debian),
    ("run_mounts_are_temporary_and_caches_persist", mounts),
    ("failed_build_step_reports_reason", failures_are_explained),
    ("large_and_binary_build_output_is_logged", any_output),
    ("cancelled_build_is_cleaned_up", cancelled),
    ("interrupted_build_is_cleaned_up_after_restart", interrupted),
];

/// The default snapshot that `deploy/base/build.sh` builds.
const DEBIAN: &str = "/var/cache/atoll/base/atoll-base.oci";
pub const BASE: &str = "atoll.internal/tests/busybox:1";

/// The node components involved in builds.
struct BuildNode {
    embedded: Arc<EmbeddedRuntime>,
    runtime: Arc<dyn Runtime>,
    store: Store,
    build_host: SandboxBuildHost,
    builds: Builds,
    /// A running reconciler, which must ignore build sandboxes.
    harness: Harness,
    steps_dir: PathBuf,
    _server: Server,
}

impl BuildNode {
    async fn start(host: &Host) -> BuildNode {
        let embedded = host.runtime();
        let data_dir = host.dir.path().join("data");
        std::fs::create_dir_all(&data_dir).unwrap();
        let server = Server::start(embedded.clone(), &host.dir);
        let runtime: Arc<dyn Runtime> = Arc::new(RemoteRuntime::new(server.client()));
        let dir = host.dir.path().join("store");
        let store =
            Store::open(StoreConfig { dir, seeds: vec![DEBIAN.into()], ..StoreConfig::default() }).unwrap();
        add_base(&store, host).await;

        let harness = Harness::start_with(
            host.dir.config(host.daemon.clone()),
            runtime.clone(),
            Arc::new(store.clone()),
        );
        let harness = harness.await.unwrap();
        harness.sync();
        let steps_dir = data_dir.join("build-steps");
        let mut config = SandboxBuildConfig::new(steps_dir.clone(), host.daemon.clone());
        config.resources.memory_gib = 1;
        config.resources.disk_gib = 1;
        let build_host = SandboxBuildHost::open(runtime.clone(), store.clone(), config).await.unwrap();
        let builds =
            Builds::open(Arc::new(build_host.clone()), data_dir.join("builds"), BuildLimits::default());
        let builds = builds.unwrap();
        BuildNode { embedded, runtime, store, build_host, builds, harness, steps_dir, _server: server }
    }

    async fn build(&self, id: &str, dockerfile: &str, context: &[(&str, &str)]) -> (BuildState, String) {
        let mut states = self.builds.start(id, request(dockerfile, context)).unwrap();
        // A build on the base snapshot takes 26 s on an idle machine, and much longer under load.
        let state = tokio::time::timeout(3 * TIMEOUT, states.wait_for(BuildState::is_final)).await;
        let state = state.expect("the build ends").unwrap().clone();
        (state, self.log(id))
    }

    async fn built(&self, id: &str, dockerfile: &str, context: &[(&str, &str)]) -> (Image, String) {
        match self.build(id, dockerfile, context).await {
            (BuildState::Built(image), log) => ((*image).clone(), log),
            (other, log) => panic!("{other:?}\n{log}"),
        }
    }

    async fn failed(&self, id: &str, dockerfile: &str) -> String {
        match self.build(id, dockerfile, &[]).await {
            (BuildState::Failed(reason), _) => reason,
            (other, log) => panic!("{other:?}\n{log}"),
        }
    }

    /// Reads the log from disk. It must be valid UTF-8.
    fn log(&self, id: &str) -> String {
        let path = self.steps_dir.parent().unwrap().join(format!("builds/{id}.log"));
        String::from_utf8(std::fs::read(path).unwrap()).unwrap()
    }

    /// Lists the resources that steps hold on this host, excluding the cache and the daemon binary.
    async fn step_leftovers(&self, host: &Host) -> Vec<String> {
        let mut left: Vec<String> =
            self.runtime.list().await.unwrap().iter().map(|found| format!("{found:?}")).collect();
        for dir in [
            self.steps_dir.join("sandboxes"),
            host.config.state_dir.join("sandboxes"),
            host.config.state_dir.join("trash"),
            self.store_dir(host).join("ingest"),
        ] {
            left.extend(
                std::fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path().display().to_string()),
            );
        }
        left
    }

    fn store_dir(&self, host: &Host) -> PathBuf {
        host.dir.path().join("store")
    }

    /// Returns the paths in the image's layers above the base, in order.
    fn paths(&self, image: &Image) -> Vec<String> {
        let mut paths = Vec::new();
        for layer in &image.layers[1..] {
            let mut tar = tar::Archive::new(self.store.open_local(&layer.blob).unwrap().0);
            for entry in tar.entries().unwrap() {
                let entry = entry.unwrap();
                paths.push(String::from_utf8(entry.path_bytes().into_owned()).unwrap());
            }
        }
        paths
    }

    async fn destroy(self, host: &Host) {
        self.builds.shutdown().await;
        self.build_host.close().await;
        self.harness.runner.destroy_all().await.unwrap();
        assert_eq!(host.leftovers(), Vec::<String>::new());
    }
}

pub async fn add_base(store: &Store, host: &Host) {
    let mut writer = store.writer().unwrap();
    let tar = tokio::fs::File::open(host.dir.path().join(format!("{IMAGE}.tar"))).await.unwrap();
    writer.copy_from(tar).await.unwrap();
    let layer = store.finish_layer(writer).await.unwrap();
    let config = serde_json::json!({
        "architecture": "amd64",
        "os": "linux",
        "config": {"Env": ["PATH=/bin", "FROM_IMAGE=yes"], "Cmd": ["sh"], "Labels": {"base": "busybox"}},
        "rootfs": {"type": "layers", "diff_ids": [layer.diff_id]},
    });
    let (digest, _) = store.put_image(config.to_string().as_bytes(), &[layer]).await.unwrap();
    store.set_name(&BASE.parse::<Reference>().unwrap(), digest, Origin::Given).unwrap();
}

fn request(dockerfile: &str, context: &[(&str, &str)]) -> BuildRequest {
    let mut tar = tar::Builder::new(tempfile::tempfile().unwrap());
    for (path, text) in context {
        let mut header = tar::Header::new_gnu();
        header.set_size(text.len() as u64);
        header.set_mode(0o644);
        tar.append_data(&mut header, path, text.as_bytes()).unwrap();
    }
    let mut context: File = tar.into_inner().unwrap();
    context.rewind().unwrap();
    BuildRequest {
        dockerfile: match dockerfile.starts_with("AS ") {
            true => format!("FROM {BASE} {dockerfile}"),
            false => format!("FROM {BASE}\n{dockerfile}"),
        },
        build_args: BTreeMap::from([("GIVEN".to_owned(), "from outside".to_owned())]),
        contexts: vec![context],
        owner: String::new(),
        isolation: Default::default(),
        access: Arc::new(AnonymousAccess),
    }
}

/// Runs a command in a new sandbox of the image, and returns its output.
async fn run_in_image(node: &mut BuildNode, image: &Image, command: &str) -> String {
    node.harness.place(1, spec(&image.reference));
    node.harness.until_running(1).await;
    let done = run(&node.harness.runner, 1, command).await;
    node.harness.set_desired(1, atoll_api::sandbox::Desired::Deleted);
    node.harness.until_deleted(1).await;
    done.output
}

fn becomes_an_image(host: &Host) {
    let dockerfile = format!(
        r#"AS tools
RUN mkdir -p /out/bin && printf '#!/bin/sh\necho tool "$@"\n' > /out/bin/tool && chmod 755 /out/bin/tool
FROM {BASE}
ARG GIVEN=default
ARG VERSION=1.2
ENV APP_HOME=/srv/app APP_VERSION=$VERSION
LABEL who="a test" version=$VERSION
WORKDIR $APP_HOME
COPY --from=tools /out/bin/tool /bin/tool
COPY --chown=user:user main.txt conf/ ./
RUN env | sort > env.txt && pwd > pwd.txt && id -u > id.txt && tool used
USER user
RUN <<EOF
id -un > /tmp/me
echo "home is $HOME" >> /tmp/me
cat main.txt >> /tmp/me
EOF
RUN ["sh", "-c", "echo \"$0 $1\" > /tmp/exec", "a b", "c"]
SHELL ["/bin/sh", "-e", "-c"]
RUN false || true; echo "$GIVEN" > /tmp/given
EXPOSE 8080
ENTRYPOINT ["/bin/tool", "serve"]
CMD ["--port", "8080"]
"#
    );
    host.tokio.block_on(async {
        let mut node = BuildNode::start(host).await;
        let context = [("main.txt", "the main\n"), ("conf/a.conf", "A"), ("other", "")];

        let (image, log) = node.built("all", &dockerfile, &context).await;

        assert!(log.contains("Step 5/19 : ARG VERSION=1.2\n"), "{log}");
        assert!(log.contains("\ntool used\n") && log.ends_with("\nBuilt\n"), "{log}");
        let config = read_config(&node.store.config_json(&image.id.unwrap()).await.unwrap()).unwrap();
        assert_eq!(config.image, image.config);
        assert_eq!(image.config.entrypoint, ["/bin/tool", "serve"]);
        assert_eq!(image.config.cmd, ["--port", "8080"]);
        assert_eq!(image.config.user.as_deref(), Some("user"));
        assert_eq!(image.config.work_dir.as_deref(), Some("/srv/app"));
        assert_eq!(
            image.config.env,
            ["PATH=/bin", "FROM_IMAGE=yes", "APP_HOME=/srv/app", "APP_VERSION=1.2"]
        );
        assert_eq!(config.exposed_ports, BTreeSet::from(["8080/tcp".to_owned()]));
        assert_eq!(config.image.labels["who"], "a test");
        assert_eq!(config.shell, ["/bin/sh", "-e", "-c"]);

        let output = run_in_image(&mut node, &image, "cd /srv/app; cat env.txt pwd.txt id.txt /tmp/me /tmp/exec /tmp/given; stat -c %u *.txt a.conf; \
            ls /out other 2>&1; tool x").await;
        let expected = "APP_HOME=/srv/app\nAPP_VERSION=1.2\nFROM_IMAGE=yes\nGIVEN=from outside\nHOME=/root\nPATH=/bin\nPWD=/srv/app\n\
            SHLVL=1\nVERSION=1.2\n/srv/app\n0\nuser\nhome is /home/user\nthe main\na b c\n\
            from outside\n0\n0\n1000\n0\n1000\nls: /out: No such file or directory\nls: other: No such file or directory\ntool x\n";
        assert_eq!(output, expected);

        let injected = [".atoll", "etc/hosts", "etc/hostname", "etc/resolv.conf", "run/atoll-daemon", "dev/null"];
        let paths = node.paths(&image);
        assert!(!paths.iter().any(|path| injected.iter().any(|injected| path.contains(injected))), "{paths:?}");

        // The built image can be used as a base.
        let name: Reference = "atoll.internal/tests/app:1".parse().unwrap();
        node.store.set_name(&name, image.reference.parse().unwrap(), Origin::Given).unwrap();
        let text = format!("AS unused\nFROM {name}\nRUN pwd; id -un; echo $APP_VERSION");
        let (_, log) = node.built("next", &text, &[]).await;
        assert!(log.contains("\n/srv/app\nuser\n1.2\n"), "{log}");
        node.destroy(host).await;
    });
}

fn is_cached(host: &Host) {
    host.tokio.block_on(async {
        let node = BuildNode::start(host).await;
        let text = "WORKDIR /w\nCOPY a b/\nRUN head -c 1000 /dev/urandom > random\nRUN --network=none rm b/a\nENV X=1";
        let (first, log) = node.built("first", text, &[("a", "1")]).await;
        assert!(!log.contains("Using cache"), "{log}");
        let starts = node.embedded.start_timings().len();
        assert_eq!(starts, 2);

        let (second, log) = node.built("second", text, &[("a", "1")]).await;
        assert_eq!(second, first);
        assert_eq!(log.matches(" ---> Using cache\n").count(), 4, "{log}");
        assert_eq!(node.embedded.start_timings().len(), starts);
        let more = format!("{text}\nRUN true");
        node.built("longer", &more, &[("a", "1")]).await;
        assert_eq!(node.embedded.start_timings().len(), starts + 1);

        // A changed context invalidates the COPY and all later steps.
        let (changed, log) = node.built("changed", text, &[("a", "2")]).await;
        assert_eq!(log.matches("Using cache").count(), 1, "{log}");
        assert_ne!(changed.layers[2..], first.layers[2..]);
        assert!(node.build_host.cached_blobs().is_superset(&first.layers[1..].iter().map(|l| l.blob).collect()));

        // A step whose layer is missing from the store runs again.
        let random = first.layers[3].blob;
        std::fs::remove_file(node.store_dir(host).join("blobs/sha256").join(random.hex())).unwrap();
        let (again, log) = node.built("again", text, &[("a", "1")]).await;
        assert_eq!(log.matches("Using cache").count(), 2, "{log}");
        assert_ne!(again.layers[3], first.layers[3]);
        node.destroy(host).await;
    });
}

fn layers_preserve_changes(host: &Host) {
    // Extended attributes are not covered here, because BusyBox has no tool for them.
    let dockerfile = r"RUN mkdir -p /d/sub /gone/sub && echo 1 > /d/one && echo 2 > /d/sub/two && echo 3 > /gone/sub/three
RUN rm /d/one && rm -r /gone && ln /d/sub/two /d/hard && ln -s sub/two /d/soft && mkfifo /d/fifo && chmod 4711 /d/hard && \
    chown -h 1000:1000 /d/soft && rm -r /home/user && mkdir /home/user && rm /bin/ls && truncate -s 100000000 /d/sparse && \
    touch -d '2001-02-03 04:05:06' /d/old && mkdir -m 1777 '/d/sticky ü'
RUN test ! -e /d/one && test ! -e /gone && test ! -e /bin/ls && stat -c '%n %F %a %u %h %s' /d/* /d/sub/two && readlink /d/soft && \
    stat -c %Y /d/old && find /home && mv /d /e && find /e | sort
RUN find /d 2>&1; cat /e/hard && rm -r /e
RUN test ! -e /e && echo at the end
";
    host.tokio.block_on(async {
        let node = BuildNode::start(host).await;

        let (image, log) = node.built("layers", dockerfile, &[]).await;

        for expected in [
            "/d/fifo fifo 644 0 1 0\n/d/hard regular file 4711 0 2 2\n/d/old regular empty file 644 0 1 0\n/d/soft symbolic link 777 1000 1 7\n\
             /d/sparse regular file 644 0 1 100000000\n/d/sticky ü directory 1777 0 2 4096\n/d/sub directory 755 0 1 4096\n\
             /d/sub/two regular file 4711 0 2 2\nsub/two\n981173106\n/home\n/home/user\n/e\n/e/fifo\n/e/hard\n",
            "find: /d: No such file or directory\n2\n",
            "\nat the end\n",
        ] {
            assert!(log.contains(expected), "{expected}\n---\n{log}");
        }
        // Only count the layers from before `mv` copied the sparse file.
        let bytes: u64 = image.layers[1..3].iter().map(|layer| layer.blob_bytes).sum();
        assert!(bytes < 1 << 20, "a sparse file expanded to {bytes} bytes");
        node.destroy(host).await;
    });
}

fn mounts(host: &Host) {
    let cached = "--mount=type=cache,target=/home/user/.cache,uid=1000,gid=1000,sharing=locked";
    let dockerfile = format!(
        r#"AS tools
RUN mkdir /out && echo a tool > /out/tool
FROM {BASE}
RUN mkdir -m 0750 /srv && echo hidden > /srv/hidden
RUN --mount=target=/srv --mount=from=tools,source=/out/tool,target=/opt/tool \
    ls /srv; cat /srv/main.txt /opt/tool; echo thrown away > /srv/new; rm /srv/main.txt; cp /opt/tool /kept
RUN --mount=type=tmpfs,target=/scratch echo x > /scratch/x; ls /srv /scratch /opt 2>&1; stat -c %a /srv
USER user
RUN {cached} cat ~/.cache/seen 2>&1; mkdir -p ~/.cache/deep && echo one > ~/.cache/deep/file && rm -f ~/.cache/seen; \
    ln ~/.cache/deep/file ~/linked
RUN {cached} cat ~/.cache/deep/file; rm -r ~/.cache/deep; echo was here > ~/.cache/seen
RUN {cached} ls ~/.cache; cat ~/linked; stat -c '%U %h' ~/linked
"#
    );
    host.tokio.block_on(async {
        let node = BuildNode::start(host).await;
        let context = [("main.txt", "the main\n")];

        let (image, log) = node.built("mounts", &dockerfile, &context).await;

        for expected in [
            "\nmain.txt\nthe main\na tool\n",
            "\nls: /opt: No such file or directory\n/scratch:\nx\n\n/srv:\nhidden\n750\n",
            "seen': No such file or directory\n",
            "\none\n",
            "\nseen\none\nuser 1\n",
        ] {
            assert!(log.contains(expected), "{expected}\n---\n{log}");
        }

        // Another owner shares neither cache mounts nor cached steps.
        let others = BuildRequest { owner: "another".into(), ..request(&dockerfile, &context) };
        let mut states = node.builds.start("others", others).unwrap();
        states.wait_for(BuildState::is_final).await.unwrap();
        let log = node.log("others");
        assert!(!log.contains("Using cache") && log.contains("seen': No such file or directory\n"), "{log}");
        let paths = node.paths(&image);
        assert!(!paths.iter().any(|path| path.contains(".cache") || path.contains("srv/new")), "{paths:?}");

        // The cache persists for a later build.
        let (_, log) = node.built("again", &format!("USER user\nRUN {cached} cat ~/.cache/seen"), &[]).await;
        assert!(log.contains("\nwas here\n"), "{log}");
        node.destroy(host).await;
    });
}

fn builds_on_debian(host: &Host) {
    assert!(std::path::Path::new(DEBIAN).exists(), "{DEBIAN} is missing; run deploy/base/build.sh");
    let dockerfile = r#"AS unused
FROM atoll-base
RUN echo 'debconf debconf/frontend select Noninteractive' | debconf-set-selections
RUN useradd -m -s /bin/bash dev && echo 'dev ALL=(ALL) NOPASSWD:ALL' > /etc/sudoers.d/dev
RUN <<EOF
mkdir -p /tmp/p/DEBIAN /tmp/p/usr/share/hi
printf 'Package: hi\nVersion: 1\nArchitecture: all\nMaintainer: x <x@example.org>\nDescription: x\n' > /tmp/p/DEBIAN/control
echo hi from a package > /tmp/p/usr/share/hi/text
dpkg-deb --build /tmp/p /tmp/hi.deb && dpkg -i /tmp/hi.deb && rm -r /tmp/p /tmp/hi.deb
EOF
COPY project /.project
RUN python3 -m venv --without-pip /opt/venv && cp /.project/hello.py /opt/venv/lib/python3*/site-packages/
ENV PATH=/opt/venv/bin:$PATH GREETING='it'"'"'s here'
WORKDIR '/home/dev/my work'
USER dev
RUN sudo -n sh -c 'id -u > /root-was-here' && git init -q "$HOME/repo" && node -e 'console.log("node " + 6 * 7)'
RUN python -c 'import hello, os; hello.hello(); print(os.environ["GREETING"], os.getcwd())'
ENTRYPOINT ["python", "-m", "hello"]
"#;
    host.tokio.block_on(async {
        let mut node = BuildNode::start(host).await;
        let context = [("project/hello.py", "def hello(): print('hello from python')\n")];

        let (image, log) = node.built("sdk", dockerfile, &context).await;

        assert!(log.contains("\nnode 42\n"), "{log}");
        assert!(log.contains("\nhello from python\nit's here /home/dev/my work\n"), "{log}");
        assert_eq!(image.config.entrypoint, ["python", "-m", "hello"]);
        let script =
            "cat /root-was-here /usr/share/hi/text; stat -c %U /home/dev/repo/.git; dpkg -s hi | grep Status";
        let expected = "0\nhi from a package\ndev\nStatus: install ok installed\n";
        assert_eq!(run_in_image(&mut node, &image, script).await, expected);
        node.destroy(host).await;
    });
}

fn failures_are_explained(host: &Host) {
    host.tokio.block_on(async {
        let node = BuildNode::start(host).await;

        let reason = node.failed("exit", "RUN echo out; echo why >&2; exit 3").await;
        assert!(
            reason.starts_with(
                "Dockerfile line 2: RUN echo out; echo why >&2; exit 3 ended with exit code 3\n"
            ),
            "{reason}"
        );
        assert!(reason.ends_with("\nout\nwhy"), "{reason}");
        for (id, dockerfile, expected) in [
            ("program", "RUN [\"no-such-program\"]", "no-such-program: No such file or directory"),
            ("user", "USER nobody-here\nRUN true", "the image has no user \"nobody-here\""),
            ("signal", "RUN kill -9 $$", "ended with exit code 137"),
            ("late", "RUN (sleep 0.05; echo late) & exit 4", "late"),
            (
                "base",
                "FROM atoll.internal/tests/none:1",
                "line 2: atoll.internal/tests/none:1: no node knows",
            ),
            ("scratch", "FROM scratch\nRUN true", "line 3: scratch has no program to run"),
        ] {
            let reason = node.failed(id, dockerfile).await;
            assert!(reason.contains(expected), "{id}: {reason}");
        }
        // A step cannot kill the daemon.
        let reason = node.failed("pid-1", "RUN kill -9 1; kill -9 -1; exit 5").await;
        assert!(reason.contains("exit code"), "{reason}");
        eventually("nothing is left of failed steps", async || node.step_leftovers(host).await.is_empty())
            .await;
        node.destroy(host).await;
    });
}

fn any_output(host: &Host) {
    host.tokio.block_on(async {
        let node = BuildNode::start(host).await;
        let dockerfile = "RUN yes 0123456789abcde | head -c 1048576\nRUN head -c 100000 /dev/urandom\n\
                          RUN head -c 300000 /dev/zero | tr '\\0' x\nRUN printf '\\303'; sleep 0.1; printf '\\251'; echo; echo the end";

        let (_, log) = node.built("output", dockerfile, &[]).await;

        assert_eq!(log.matches("0123456789abcde\n").count(), 1048576 / 16);
        assert!(log.contains(&format!("\n{}\nStep 5/5", "x".repeat(300_000))), "the long line");
        assert!(log.contains("\u{fffd}"), "invalid UTF-8 is replaced");
        assert!(log.ends_with("\né\nthe end\nBuilt\n"), "{}", &log[log.len() - 200..]);
        node.destroy(host).await;
    });
}

fn cancelled(host: &Host) {
    host.tokio.block_on(async {
        let node = BuildNode::start(host).await;
        let text = "RUN echo first > /first\nRUN echo begun; touch /x; while true; do sleep 1; done";
        let mut states = node.builds.start("c", request(text, &[])).unwrap();
        eventually("the step runs", async || node.log("c").contains("\nbegun\n")).await;
        assert_eq!(node.runtime.list().await.unwrap().len(), 1);
        // The reconciler must not act on the build sandbox.
        assert!(node.harness.runner.status().counts.operations_running == 0);

        node.builds.cancel("c");

        let state = states.wait_for(BuildState::is_final).await.unwrap().clone();
        assert_eq!(state, BuildState::Failed("the build was cancelled".into()));
        eventually("nothing is left", async || node.step_leftovers(host).await.is_empty()).await;
        // A new build reuses the steps that completed before the cancellation.
        let (_, log) = node.built("c2", "RUN echo first > /first\nRUN cat /first", &[]).await;
        assert!(log.contains("Using cache\n") && log.contains("\nfirst\n"), "{log}");

        // Cancel at different points in a step's lifecycle.
        for ms in [0, 5, 10, 20, 40, 80] {
            let id = format!("at-{ms}");
            let mut states =
                node.builds.start(&id, request(&format!("RUN sleep 60; echo {ms}"), &[])).unwrap();
            tokio::time::sleep(Duration::from_millis(ms)).await;
            node.builds.cancel(&id);
            states.wait_for(BuildState::is_final).await.unwrap();
        }
        eventually("nothing is left", async || node.step_leftovers(host).await.is_empty()).await;
        node.destroy(host).await;
    });
}

fn interrupted(host: &Host) {
    let first = tokio::runtime::Runtime::new().unwrap();
    first.block_on(async {
        let node = BuildNode::start(host).await;
        node.builds.start("b", request("RUN echo begun; sleep 600", &[])).unwrap();
        eventually("the step runs", async || node.log("b").contains("\nbegun\n")).await;
        node.harness.runner.shutdown().await;
    });
    // Simulate a killed process, which does no cleanup.
    first.shutdown_timeout(Duration::from_secs(5));

    host.tokio.block_on(async {
        let node = BuildNode::start(host).await;
        eventually("nothing is left", async || node.step_leftovers(host).await.is_empty()).await;
        let (_, log) = node.built("b", "RUN echo again", &[]).await;
        assert!(log.contains("\nagain\n"), "{log}");
        node.destroy(host).await;
    });
}
