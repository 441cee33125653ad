//! A runtime without containers, for tests of the layers above it. It can be slow, fail, lose sandboxes, run out of
//! memory, or have a daemon that never responds. It reads the mount that the runner prepared and uses the real hello
//! socket.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::fs::File;
use std::io::{Cursor, Read};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use atoll_api::access::DAEMON_PORT;
use atoll_api::daemon::{DaemonConfig, Hello, Identity, PREAMBLE_BYTES, owner_preamble, preamble};
use atoll_api::runner::{RunnerEgress, RunnerSpec};
use atoll_api::sandbox::Resources;
use bytes::Bytes;
use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;

use crate::capabilities::{
    BucketMounts, Changes, Checkpoints, DiskPressure, EgressTraffic, EngineCommits, Flush, IndexedLayers,
    MemoryImages, RunnerConnection, SelfTest,
};
use crate::daemon_sample::DaemonSample;
use crate::image::{Digest, Image, LayerFormat};
use crate::mount_dir::MountDir;
use crate::runtime::{
    Exit, Finding, Found, FoundState, HaltMode, Incarnation, LayerTar, Runtime, RuntimeError,
};

/// Serves a port of every sandbox. It gets the raw stream; on [`DAEMON_PORT`] the preamble has been read and verified.
pub type Handler = Arc<dyn Fn(Incarnation, TcpStream) -> BoxFuture<'static, ()> + Send + Sync>;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum FakeCall {
    Prepare,
    MissingBlobs,
    Import,
    Create,
    Start,
    Pause,
    Resume,
    Commit,
    HasChanged,
    /// The part of [`FakeCall::HasChanged`] that only [`Flush::Required`] has.
    RequiredFlush,
    Changes,
    SetEgress,
    Resize,
    Stop,
    Remove,
    List,
    Dial,
    Wait,
    Teardown,
}

/// A fault that is injected into an operation until it is cleared.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Fault {
    Error(RuntimeError),
    /// Delays the operation.
    Delay(Duration),
    /// Never returns, and does nothing.
    Hang,
}

/// The fake daemon's behaviour after a start.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub enum FakeDaemon {
    #[default]
    SendsHello,
    Silent,
    /// Is runnable, and sends its hello after this long.
    BootsFor(Duration),
    SendsWrongSecret,
    Exits(Exit),
}

/// The layer that a commit returns.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum FakeLayer {
    Complete(Bytes),
    /// These bytes, and then an error.
    Truncated(Bytes),
}

impl Default for FakeLayer {
    /// An empty tar: two blocks of zeros.
    fn default() -> FakeLayer {
        FakeLayer::Complete(Bytes::from_static(&[0; 1024]))
    }
}

/// Clones share one simulated host, so a second runner sees the first one's sandboxes.
#[derive(Clone, Default)]
pub struct FakeRuntime {
    host: Arc<Mutex<Host>>,
    lacks_checkpoints: bool,
}

#[derive(Default)]
struct Host {
    sandboxes: BTreeMap<Incarnation, FakeSandbox>,
    layers: BTreeSet<Digest>,
    faults: HashMap<FakeCall, Fault>,
    daemon: FakeDaemon,
    handlers: HashMap<u16, Handler>,
    layer: FakeLayer,
    calls: Vec<(FakeCall, Option<Incarnation>)>,
}

struct FakeSandbox {
    spec: RunnerSpec,
    image: Image,
    mount_dir: PathBuf,
    paused: bool,
    /// `Some` while it runs.
    config: Option<DaemonConfig>,
    last_exit: Option<Exit>,
    /// Number of disk writes, which also serves as the checkpoint mark.
    writes: u64,
    /// Incremented on every start and exit.
    changes: watch::Sender<u64>,
}

impl FakeRuntime {
    pub fn new() -> FakeRuntime {
        FakeRuntime::default()
    }

    /// Returns a runtime that offers no optional capability.
    pub fn without_checkpoints() -> FakeRuntime {
        FakeRuntime { lacks_checkpoints: true, ..FakeRuntime::default() }
    }

    pub fn set_fault(&self, operation: FakeCall, fault: Option<Fault>) {
        match fault {
            Some(fault) => self.host.lock().faults.insert(operation, fault),
            None => self.host.lock().faults.remove(&operation),
        };
    }

    pub fn set_layer(&self, layer: FakeLayer) {
        self.host.lock().layer = layer;
    }

    pub fn set_daemon(&self, daemon: FakeDaemon) {
        self.host.lock().daemon = daemon;
    }

    /// Serves `port` in every sandbox with `handler`. By default, the daemon's port responds with 200 to
    /// every request.
    pub fn serve(&self, port: u16, handler: Handler) {
        self.host.lock().handlers.insert(port, handler);
    }

    /// Simulates an exit of the sandbox's init process.
    pub fn simulate_exit(&self, incarnation: Incarnation, exit: Exit) {
        if let Some(sandbox) = self.host.lock().sandboxes.get_mut(&incarnation) {
            sandbox.simulate_exit(exit);
        }
    }

    /// Simulates a write to the sandbox's disk.
    pub fn write(&self, incarnation: Incarnation) {
        if let Some(sandbox) = self.host.lock().sandboxes.get_mut(&incarnation) {
            sandbox.writes += 1;
        }
    }

    /// Removes the sandbox behind the runner's back.
    pub fn remove_externally(&self, incarnation: Incarnation) {
        self.host.lock().sandboxes.remove(&incarnation);
    }

    /// Adds a stopped container of this node, as an earlier runner may have left it.
    pub fn insert_stopped(&self, incarnation: Incarnation, spec: RunnerSpec) {
        self.host.lock().sandboxes.insert(incarnation, FakeSandbox::new(spec, PathBuf::new()));
    }

    pub fn existing(&self) -> Vec<Incarnation> {
        self.host.lock().sandboxes.keys().copied().collect()
    }

    pub fn is_paused(&self, incarnation: Incarnation) -> bool {
        self.host.lock().sandboxes.get(&incarnation).is_some_and(|sandbox| sandbox.paused)
    }

    /// Returns the image that the sandbox was created from.
    pub fn image(&self, incarnation: Incarnation) -> Option<Image> {
        self.host.lock().sandboxes.get(&incarnation).map(|sandbox| sandbox.image.clone())
    }

    pub fn is_running(&self, incarnation: Incarnation) -> bool {
        self.host.lock().sandboxes.get(&incarnation).is_some_and(|sandbox| sandbox.config.is_some())
    }

    pub fn spec(&self, incarnation: Incarnation) -> Option<RunnerSpec> {
        self.host.lock().sandboxes.get(&incarnation).map(|sandbox| sandbox.spec.clone())
    }

    /// Returns how many times an operation was called, including failed calls.
    pub fn calls(&self, operation: FakeCall) -> usize {
        self.host.lock().calls.iter().filter(|(called, _)| *called == operation).count()
    }

    /// The identity that a running sandbox's daemon received last, at its start or since.
    pub fn identity(&self, incarnation: Incarnation) -> Option<Identity> {
        let host = self.host.lock();
        let config = host.sandboxes.get(&incarnation)?.config.as_ref()?;
        Some(Identity {
            user: config.user.clone(),
            env: config.env.clone(),
            trust: config.trust.clone(),
            services: config.services.clone().unwrap_or_default(),
        })
    }

    /// Responds like the real daemon in an image that has every user but `ghost`.
    async fn handle_identity(&self, incarnation: Incarnation, mut stream: TcpStream) {
        let mut request = Vec::new();
        let mut chunk = [0u8; 4096];
        let identity: Identity = loop {
            match stream.read(&mut chunk).await {
                Ok(count) if count > 0 => request.extend_from_slice(&chunk[..count]),
                _ => return,
            }
            if request.starts_with(b"GET ") {
                let _ = stream.write_all(b"HTTP/1.1 404 Not Found\r\nContent-Length: 0\r\n\r\n").await;
                return;
            }
            let body =
                request.windows(4).position(|window| window == b"\r\n\r\n").map(|head| &request[head + 4..]);
            if let Some(Ok(identity)) = body.map(serde_json::from_slice) {
                break identity;
            }
        };
        let response = if identity.user == "ghost" {
            "HTTP/1.1 422 Unprocessable Entity\r\nConnection: close\r\n\r\nthe image has no user \"ghost\""
        } else {
            if let Ok(FakeSandbox { config: Some(config), .. }) = self.host.lock().running(incarnation) {
                config.user = identity.user;
                config.env = identity.env;
            }
            "HTTP/1.1 200 OK\r\nContent-Length: 0\r\nConnection: close\r\n\r\n"
        };
        let _ = stream.write_all(response.as_bytes()).await;
    }

    async fn record_call(
        &self,
        operation: FakeCall,
        incarnation: Option<Incarnation>,
    ) -> Result<(), RuntimeError> {
        let fault = {
            let mut host = self.host.lock();
            host.calls.push((operation, incarnation));
            host.faults.get(&operation).cloned()
        };
        match fault {
            None => Ok(()),
            Some(Fault::Error(error)) => Err(error),
            Some(Fault::Delay(delay)) => {
                tokio::time::sleep(delay).await;
                Ok(())
            }
            Some(Fault::Hang) => std::future::pending().await,
        }
    }
}

impl Host {
    fn running(&mut self, incarnation: Incarnation) -> Result<&mut FakeSandbox, RuntimeError> {
        let sandbox = self.sandboxes.get_mut(&incarnation).ok_or(RuntimeError::NotFound)?;
        if sandbox.config.is_some() { Ok(sandbox) } else { Err(RuntimeError::NotRunning) }
    }
}

impl FakeSandbox {
    fn new(spec: RunnerSpec, mount_dir: PathBuf) -> FakeSandbox {
        FakeSandbox {
            image: Image::named(&spec.image),
            spec,
            mount_dir,
            paused: false,
            config: None,
            last_exit: None,
            writes: 1,
            changes: watch::channel(0).0,
        }
    }

    fn simulate_exit(&mut self, exit: Exit) {
        self.paused = false;
        if self.config.take().is_some() {
            self.last_exit = Some(exit);
            self.changes.send_modify(|count| *count += 1);
        }
    }
}

#[async_trait]
impl Runtime for FakeRuntime {
    fn checkpoints(&self) -> Option<&dyn Checkpoints> {
        if self.lacks_checkpoints { None } else { Some(self) }
    }

    fn memory_images(&self) -> Option<&dyn MemoryImages> {
        None
    }

    fn indexed_layers(&self) -> Option<&dyn IndexedLayers> {
        None
    }

    fn egress_traffic(&self) -> Option<&dyn EgressTraffic> {
        None
    }

    fn bucket_mounts(&self) -> Option<&dyn BucketMounts> {
        None
    }

    fn disk_pressure(&self) -> Option<&dyn DiskPressure> {
        None
    }

    fn engine_commits(&self) -> Option<&dyn EngineCommits> {
        None
    }

    fn self_test(&self) -> Option<&dyn SelfTest> {
        None
    }

    fn connection(&self) -> Option<&dyn RunnerConnection> {
        None
    }

    fn memory_cgroup(&self) -> Option<&Path> {
        None
    }

    async fn prepare(&self) -> Result<(), RuntimeError> {
        self.record_call(FakeCall::Prepare, None).await
    }

    async fn missing_blobs(&self, image: &Image) -> Result<Vec<Digest>, RuntimeError> {
        self.record_call(FakeCall::MissingBlobs, None).await?;
        let host = self.host.lock();
        let missing = image.layers.iter().filter(|layer| !host.layers.contains(&layer.diff_id));
        Ok(missing.map(|layer| layer.blob).collect())
    }

    async fn import(&self, image: &Image, blobs: Vec<(Digest, File)>) -> Result<(), RuntimeError> {
        self.record_call(FakeCall::Import, None).await?;
        for (digest, file) in &blobs {
            let mut content = Vec::new();
            (&*file)
                .read_to_end(&mut content)
                .map_err(|error| RuntimeError::Host(format!("cannot read the blob {digest}: {error}")))?;
            if Digest::of(&content) != *digest {
                return Err(RuntimeError::Spec(format!("the blob {digest} does not match its digest")));
            }
        }
        let given: Vec<Digest> = blobs.iter().map(|(digest, _)| *digest).collect();
        let imported = image.layers.iter().filter(|layer| given.contains(&layer.blob));
        self.host.lock().layers.extend(imported.map(|layer| layer.diff_id));
        Ok(())
    }

    async fn refusal(&self) -> Result<Option<String>, RuntimeError> {
        Ok(None)
    }

    async fn create(
        &self,
        incarnation: Incarnation,
        spec: &RunnerSpec,
        image: &Image,
        _volume_images: &[Image],
        mount_dir: &MountDir,
    ) -> Result<(), RuntimeError> {
        self.record_call(FakeCall::Create, Some(incarnation)).await?;
        let fresh = || FakeSandbox {
            image: image.clone(),
            ..FakeSandbox::new(spec.clone(), mount_dir.path().to_owned())
        };
        self.host.lock().sandboxes.entry(incarnation).or_insert_with(fresh);
        Ok(())
    }

    async fn start(&self, incarnation: Incarnation) -> Result<(), RuntimeError> {
        self.record_call(FakeCall::Start, Some(incarnation)).await?;
        let (daemon, config, run) = {
            let mut host = self.host.lock();
            let daemon = host.daemon.clone();
            let sandbox = host.sandboxes.get_mut(&incarnation).ok_or(RuntimeError::NotFound)?;
            if sandbox.config.is_some() {
                return Ok(());
            }
            let run = sandbox.mount_dir.join("run");
            let config = std::fs::read(run.join("config.json"))
                .ok()
                .and_then(|json| serde_json::from_slice::<DaemonConfig>(&json).ok())
                .ok_or_else(|| RuntimeError::Host("the mount holds no configuration".into()))?;
            sandbox.config = Some(config.clone());
            sandbox.changes.send_modify(|count| *count += 1);
            (daemon, config, run)
        };
        let secret = match daemon {
            FakeDaemon::SendsHello | FakeDaemon::BootsFor(_) => config.secret,
            FakeDaemon::SendsWrongSecret => "0".repeat(64),
            FakeDaemon::Silent => return Ok(()),
            FakeDaemon::Exits(exit) => {
                self.simulate_exit(incarnation, exit);
                return Ok(());
            }
        };
        let hello = Hello { sandbox_id: config.sandbox_id, secret, version: "fake".into() };
        let mut line = serde_json::to_vec(&hello).expect("strings always serialize");
        line.push(b'\n');
        let sent = async move {
            // Socket paths are limited to 108 bytes.
            let run = std::fs::File::open(run)?;
            let socket = format!("/proc/self/fd/{}/hello.sock", std::os::fd::AsRawFd::as_raw_fd(&run));
            let mut stream = tokio::net::UnixStream::connect(socket).await?;
            stream.write_all(&line).await
        };
        if let FakeDaemon::BootsFor(duration) = daemon {
            tokio::spawn(async move {
                tokio::time::sleep(duration).await;
                sent.await
            });
            return Ok(());
        }
        sent.await.map_err(|error| RuntimeError::Host(format!("cannot send the hello: {error}")))
    }

    async fn pause(&self, incarnation: Incarnation) -> Result<(), RuntimeError> {
        self.record_call(FakeCall::Pause, Some(incarnation)).await?;
        self.host.lock().running(incarnation)?.paused = true;
        Ok(())
    }

    async fn resume(&self, incarnation: Incarnation) -> Result<(), RuntimeError> {
        self.record_call(FakeCall::Resume, Some(incarnation)).await?;
        self.host.lock().running(incarnation)?.paused = false;
        Ok(())
    }

    async fn commit(&self, incarnation: Incarnation) -> Result<LayerTar, RuntimeError> {
        self.record_call(FakeCall::Commit, Some(incarnation)).await?;
        let host = self.host.lock();
        let sandbox = host.sandboxes.get(&incarnation).ok_or(RuntimeError::NotFound)?;
        if sandbox.config.is_some() && !sandbox.paused {
            return Err(RuntimeError::Spec("stop or pause the sandbox first".into()));
        }
        Ok(match host.layer.clone() {
            FakeLayer::Complete(bytes) => Box::new(Cursor::new(bytes)),
            FakeLayer::Truncated(bytes) => {
                let broken = tokio_util::io::StreamReader::new(futures_util::stream::iter([
                    Ok(bytes),
                    Err(std::io::Error::other("the disk is gone")),
                ]));
                Box::new(broken)
            }
        })
    }

    async fn base(&self, incarnation: Incarnation) -> Result<Image, RuntimeError> {
        let host = self.host.lock();
        Ok(host.sandboxes.get(&incarnation).ok_or(RuntimeError::NotFound)?.image.clone())
    }

    async fn set_egress(&self, incarnation: Incarnation, egress: &RunnerEgress) -> Result<(), RuntimeError> {
        self.record_call(FakeCall::SetEgress, Some(incarnation)).await?;
        let mut host = self.host.lock();
        let sandbox = host.sandboxes.get_mut(&incarnation).ok_or(RuntimeError::NotFound)?;
        sandbox.spec.egress = egress.clone();
        Ok(())
    }

    async fn resize(&self, incarnation: Incarnation, resources: &Resources) -> Result<(), RuntimeError> {
        self.record_call(FakeCall::Resize, Some(incarnation)).await?;
        let mut host = self.host.lock();
        let sandbox = host.sandboxes.get_mut(&incarnation).ok_or(RuntimeError::NotFound)?;
        sandbox.spec.resources = *resources;
        Ok(())
    }

    async fn stop(&self, incarnation: Incarnation, _grace_ms: u64) -> Result<(), RuntimeError> {
        self.record_call(FakeCall::Stop, Some(incarnation)).await?;
        let mut host = self.host.lock();
        let sandbox = host.sandboxes.get_mut(&incarnation).ok_or(RuntimeError::NotFound)?;
        sandbox.simulate_exit(Exit { code: Some(143), out_of_memory: false, kernel_panic: false });
        Ok(())
    }

    async fn remove(&self, incarnation: Incarnation) -> Result<(), RuntimeError> {
        self.record_call(FakeCall::Remove, Some(incarnation)).await?;
        self.host.lock().sandboxes.remove(&incarnation);
        Ok(())
    }

    async fn list(&self) -> Result<Vec<Found>, RuntimeError> {
        self.record_call(FakeCall::List, None).await?;
        let state = |sandbox: &FakeSandbox| match (&sandbox.config, &sandbox.last_exit) {
            (Some(_), _) if sandbox.paused => FoundState::Paused,
            (Some(_), _) => FoundState::Running,
            (None, exit) => FoundState::Stopped { exit_code: exit.as_ref().and_then(|exit| exit.code) },
        };
        let host = self.host.lock();
        let found =
            host.sandboxes.iter().map(|(i, sandbox)| Found { incarnation: *i, state: state(sandbox) });
        Ok(found.collect())
    }

    async fn wait(&self, incarnation: Incarnation) -> Result<Exit, RuntimeError> {
        self.record_call(FakeCall::Wait, Some(incarnation)).await?;
        loop {
            let mut changes = {
                let host = self.host.lock();
                let sandbox = host.sandboxes.get(&incarnation).ok_or(RuntimeError::NotFound)?;
                if sandbox.config.is_none() {
                    return Ok(sandbox.last_exit.clone().unwrap_or(Exit {
                        code: None,
                        out_of_memory: false,
                        kernel_panic: false,
                    }));
                }
                sandbox.changes.subscribe()
            };
            // An error means that the sandbox was removed, which the next iteration reports.
            let _ = changes.changed().await;
        }
    }

    async fn sample_daemon(&self, incarnation: Incarnation) -> Result<DaemonSample, RuntimeError> {
        let mut host = self.host.lock();
        let runnable = matches!(host.daemon, FakeDaemon::BootsFor(_)).into();
        Ok(DaemonSample { is_frozen: host.running(incarnation)?.paused, runnable, ..DaemonSample::default() })
    }

    async fn dial(&self, incarnation: Incarnation, port: u16) -> Result<TcpStream, RuntimeError> {
        self.record_call(FakeCall::Dial, Some(incarnation)).await?;
        let (config, handler) = {
            let host = self.host.lock();
            let sandbox = host.sandboxes.get(&incarnation).ok_or(RuntimeError::NotFound)?;
            let config = sandbox.config.clone().ok_or(RuntimeError::NotRunning)?;
            (config, host.handlers.get(&port).cloned())
        };
        if port != DAEMON_PORT && handler.is_none() {
            return Err(RuntimeError::Refused);
        }
        let (client, mut server) = tcp_pair()
            .await
            .map_err(|error| RuntimeError::Host(format!("cannot make a connection: {error}")))?;
        match (port, handler) {
            (DAEMON_PORT, handler) => {
                let expected = preamble(&config.secret);
                let expected_owner = owner_preamble(&config.secret);
                let handler = handler.unwrap_or_else(|| Arc::new(|_, stream| Box::pin(respond_ok(stream))));
                let runtime = self.clone();
                tokio::spawn(async move {
                    let mut received = [0u8; PREAMBLE_BYTES];
                    if server.read_exact(&mut received).await.is_err() {
                        return;
                    }
                    if received == *expected.as_bytes() {
                        handler(incarnation, server).await;
                    } else if received == *expected_owner.as_bytes() {
                        runtime.handle_identity(incarnation, server).await;
                    }
                });
            }
            (_, Some(handler)) => {
                tokio::spawn(handler(incarnation, server));
            }
            (_, None) => unreachable!("refused above"),
        }
        Ok(client)
    }

    /// The fake boots nothing ahead of time.
    async fn release_standby(&self) -> Result<(), RuntimeError> {
        Ok(())
    }

    /// The fake stores no files of layers.
    async fn discard_layers(&self, _blobs: Vec<Digest>) -> Result<(), RuntimeError> {
        Ok(())
    }

    async fn check(&self) -> Result<Vec<Finding>, RuntimeError> {
        let faults = self.host.lock().faults.clone();
        let found = |(operation, fault): (&FakeCall, &Fault)| {
            Finding::Fault(format!("{operation:?} is set to {fault:?}"))
        };
        Ok(faults.iter().map(found).collect())
    }

    async fn halt(&self, _mode: HaltMode, _timeout: Duration) -> Result<(), RuntimeError> {
        for found in self.list().await? {
            self.stop(found.incarnation, 0).await?;
        }
        Ok(())
    }

    async fn teardown(&self) -> Result<(), RuntimeError> {
        self.record_call(FakeCall::Teardown, None).await?;
        self.host.lock().sandboxes.clear();
        Ok(())
    }
}

#[async_trait]
impl Checkpoints for FakeRuntime {
    async fn has_changed(
        &self,
        incarnation: Incarnation,
        since: Option<u64>,
        flush: Flush,
    ) -> Result<bool, RuntimeError> {
        self.record_call(FakeCall::HasChanged, Some(incarnation)).await?;
        if flush == Flush::Required {
            self.record_call(FakeCall::RequiredFlush, Some(incarnation)).await?;
        }
        let host = self.host.lock();
        Ok(host.sandboxes.get(&incarnation).ok_or(RuntimeError::NotFound)?.writes != since.unwrap_or(0))
    }

    /// The fake has no devices.
    async fn saved_syncs(
        &self,
        _: Incarnation,
        _mark: u64,
    ) -> Result<Option<crate::SyncCount>, RuntimeError> {
        Ok(None)
    }

    async fn write_stamps(&self, disks: Vec<Incarnation>) -> Result<Vec<Option<u64>>, RuntimeError> {
        Ok(vec![None; disks.len()])
    }

    async fn sync_disk(&self, _: Incarnation) -> Result<(), RuntimeError> {
        Ok(())
    }

    /// The fake does not know the size of its changes.
    async fn oversized_changes(
        &self,
        _incarnation: Incarnation,
        _since: Option<u64>,
        _bytes_max: u64,
    ) -> Result<Option<u64>, RuntimeError> {
        Ok(None)
    }

    /// The fake's changes are always small.
    async fn read_ahead(
        &self,
        _incarnation: Incarnation,
        _since: Option<u64>,
        _format: LayerFormat,
    ) -> Result<Option<Changes>, RuntimeError> {
        Ok(None)
    }

    async fn changes(
        &self,
        incarnation: Incarnation,
        since: Option<u64>,
        _format: LayerFormat,
    ) -> Result<Changes, RuntimeError> {
        self.record_call(FakeCall::Changes, Some(incarnation)).await?;
        let layer = self.commit(incarnation).await?;
        let host = self.host.lock();
        let sandbox = host.sandboxes.get(&incarnation).ok_or(RuntimeError::NotFound)?;
        Ok(Changes { layer, mark: sandbox.writes, replaces: since.map(|_| 0), is_repair: false })
    }
}

/// Returns a connected pair of loopback TCP streams.
async fn tcp_pair() -> std::io::Result<(TcpStream, TcpStream)> {
    let listener = TcpListener::bind(("127.0.0.1", 0)).await?;
    let client = TcpStream::connect(listener.local_addr()?).await?;
    loop {
        let (server, from) = listener.accept().await?;
        // Another process on the host may have connected first.
        if from == client.local_addr()? {
            return Ok((client, server));
        }
    }
}

/// Responds to one request with 200 and closes the connection.
async fn respond_ok(mut stream: TcpStream) {
    let mut request = [0u8; 4096];
    if stream.read(&mut request).await.is_ok_and(|count| count > 0) {
        let response = b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\nConnection: close\r\n\r\n";
        let _ = stream.write_all(response).await;
    }
}
