//! An S3 service for tests, which is not ours: `s3s` with a folder, in the test's process, on a port of 127.0.0.1.

use std::net::{Ipv4Addr, SocketAddr, TcpListener};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, anyhow};
use hyper::server::conn::http1;
use hyper_util::rt::TokioIo;
use s3s::auth::SimpleAuth;
use s3s::service::S3ServiceBuilder;
use s3s_fs::FileSystem;
use tokio::runtime::Runtime;

mod folders;

use folders::Folders;

pub const BUCKET: &str = "copies";
pub const ACCESS_KEY_ID: &str = "test-key";
pub const SECRET_KEY: &str = "test-secret";

/// Ends when dropped. What it has stays in the folder.
pub struct S3 {
    dir: PathBuf,
    address: SocketAddr,
    /// `None`: it is down.
    runtime: Option<Runtime>,
}

impl S3 {
    /// The folder must exist.
    pub fn start(dir: &Path) -> Result<S3> {
        std::fs::create_dir_all(dir.join(BUCKET))?;
        let address = SocketAddr::from((Ipv4Addr::LOCALHOST, 0));
        let mut service = S3 { dir: dir.to_owned(), address, runtime: None };
        service.resume()?;
        Ok(service)
    }

    pub fn endpoint(&self) -> String {
        format!("http://{}", self.address)
    }

    /// Breaks all connections off and refuses new ones.
    pub fn stop(&mut self) {
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
    }

    /// At the same address as before.
    pub fn resume(&mut self) -> Result<()> {
        self.stop();
        let listener = self.listen()?;
        let files = FileSystem::new(&self.dir).map_err(|error| anyhow!("open the S3 folder: {error:?}"))?;
        let mut service = S3ServiceBuilder::new(Folders(files));
        service.set_auth(SimpleAuth::from_single(ACCESS_KEY_ID, SECRET_KEY));
        let service = service.build().into_shared();
        self.serve(async move {
            let listener = tokio::net::TcpListener::from_std(listener).expect("it is a listener");
            while let Ok((stream, _)) = listener.accept().await {
                let connection =
                    http1::Builder::new().serve_connection(TokioIo::new(stream), service.clone());
                tokio::spawn(connection);
            }
        })
    }

    /// Accepts connections from now on, and says nothing.
    pub fn fall_silent(&mut self) -> Result<()> {
        self.stop();
        let listener = self.listen()?;
        self.serve(async move {
            let _listener = listener;
            std::future::pending::<()>().await;
        })
    }

    /// The files of all objects whose path has this in it.
    pub fn objects(&self, within: &str) -> Vec<PathBuf> {
        let (mut folders, mut found) = (vec![self.dir.join(BUCKET)], Vec::new());
        while let Some(folder) = folders.pop() {
            for entry in std::fs::read_dir(folder).into_iter().flatten().flatten() {
                match entry.path() {
                    path if path.is_dir() => folders.push(path),
                    path if path.to_string_lossy().contains(within) => found.push(path),
                    _ => {}
                }
            }
        }
        found
    }

    fn listen(&mut self) -> Result<TcpListener> {
        // The old one is closed in the background.
        let deadline = std::time::Instant::now() + std::time::Duration::from_secs(10);
        let listener = loop {
            match TcpListener::bind(self.address) {
                Ok(listener) => break listener,
                Err(error) if std::time::Instant::now() > deadline => return Err(error).context("listen"),
                Err(_) => std::thread::sleep(std::time::Duration::from_millis(20)),
            }
        };
        listener.set_nonblocking(true)?;
        self.address = listener.local_addr()?;
        Ok(listener)
    }

    fn serve(&mut self, serving: impl Future<Output = ()> + Send + 'static) -> Result<()> {
        let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build()?;
        runtime.spawn(serving);
        self.runtime = Some(runtime);
        Ok(())
    }
}

impl Drop for S3 {
    fn drop(&mut self) {
        self.stop();
    }
}
