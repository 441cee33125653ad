//! Connects a reconciler to its runtime, either directly or over a socket.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use atoll_runtime::Runtime;
use atoll_runtime::remote::{RemoteConfig, RemoteRuntime, ServeConfig, bind, serve};
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

use crate::world::TestDir;

pub fn direct(runtime: Arc<dyn Runtime>, _dir: &TestDir) -> Arc<dyn Runtime> {
    runtime
}

/// Serves `runtime` over a socket for the rest of the test, and returns a client.
pub fn remote(runtime: Arc<dyn Runtime>, dir: &TestDir) -> Arc<dyn Runtime> {
    let server = Server::start(runtime, dir);
    Arc::new(RemoteRuntime::new(server.client()))
}

/// An in-process equivalent of `atoll runner`.
pub struct Server {
    pub socket: PathBuf,
    node_dir: PathBuf,
    cancel: CancellationToken,
    task: JoinHandle<()>,
}

impl Server {
    pub fn start(runtime: Arc<dyn Runtime>, dir: &TestDir) -> Server {
        static NUMBER: AtomicU32 = AtomicU32::new(0);
        let name = format!("runner-{}.sock", NUMBER.fetch_add(1, Ordering::Relaxed));
        Server::start_at(dir.path().join(name), runtime, dir, |_| ())
    }

    pub fn start_at(
        socket: PathBuf,
        runtime: Arc<dyn Runtime>,
        dir: &TestDir,
        configure: impl FnOnce(&mut ServeConfig),
    ) -> Server {
        let node_dir = dir.path().join("data");
        let mut config = ServeConfig::new(node_dir.clone(), rustix::process::geteuid().as_raw());
        configure(&mut config);
        let cancel = CancellationToken::new();
        let listener = bind(&socket).unwrap();
        let task = tokio::spawn(serve(listener, runtime, config, cancel.clone()));
        tokio::spawn(cancel.clone().run_until_cancelled_owned(advance_clock_in_steps()));
        Server { socket, node_dir, cancel, task }
    }

    pub fn client(&self) -> RemoteConfig {
        RemoteConfig { socket: self.socket.clone(), data_dir: self.node_dir.clone() }
    }

    /// Aborts all in-flight requests and removes the socket.
    pub async fn stop(self) {
        self.cancel.cancel();
        self.task.await.unwrap();
        std::fs::remove_file(&self.socket).unwrap();
    }
}

/// Limits each jump of a paused clock, which would otherwise reach a call's timeout while the call waits for I/O.
async fn advance_clock_in_steps() {
    loop {
        tokio::time::sleep(std::time::Duration::from_millis(250)).await;
    }
}
