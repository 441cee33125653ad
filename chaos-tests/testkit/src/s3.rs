//! An in-process S3 server for tests. It uses the third-party `s3s` crate, stores objects in a directory and
//! listens on 127.0.0.1 by default.

use std::net::{Ipv4Addr, SocketAddr, TcpListener};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, anyhow};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use s3s::auth::SimpleAuth;
use s3s::host::SingleDomain;
use s3s::service::S3ServiceBuilder;
use s3s_fs::FileSystem;
use tokio::runtime::Runtime;

mod delimiter;
mod dialect;

use delimiter::DelimitedListing;
pub use dialect::{AMAZON_HOST, Dialect};

pub const BUCKET: &str = "copies";
pub const ACCESS_KEY_ID: &str = "test-key";
pub const SECRET_KEY: &str = "test-secret";

/// The server stops on drop. Its objects remain in the directory.
pub struct S3 {
    dialect: Dialect,
    dir: PathBuf,
    address: SocketAddr,
    /// `None` while the server is stopped.
    runtime: Option<Runtime>,
}

impl S3 {
    /// Starts a server in `dir`, which must exist.
    pub fn start(dir: &Path) -> Result<S3> {
        S3::start_as(Dialect::Generic, (Ipv4Addr::LOCALHOST, 0).into(), dir)
    }

    /// Starts a server that behaves like a hosted service.
    pub fn start_as(dialect: Dialect, address: SocketAddr, dir: &Path) -> Result<S3> {
        std::fs::create_dir_all(dir.join(BUCKET))?;
        let mut service = S3 { dialect, dir: dir.to_owned(), address, runtime: None };
        service.resume()?;
        Ok(service)
    }

    pub fn endpoint(&self) -> String {
        format!("http://{}", self.address)
    }

    /// Closes all connections and refuses new ones.
    pub fn stop(&mut self) {
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
    }

    /// Restarts the server at the same address.
    pub fn resume(&mut self) -> Result<()> {
        self.stop();
        let listener = self.listen()?;
        let files =
            FileSystem::new(&self.dir).map_err(|error| anyhow!("open the S3 directory: {error:?}"))?;
        let mut service = S3ServiceBuilder::new(DelimitedListing(files));
        service.set_auth(SimpleAuth::from_single(ACCESS_KEY_ID, SECRET_KEY));
        let dialect = self.dialect;
        if dialect == Dialect::Amazon {
            service.set_host(SingleDomain::new(AMAZON_HOST)?);
        }
        let service = service.build().into_shared();
        self.serve(async move {
            let listener = tokio::net::TcpListener::from_std(listener).expect("register the listener");
            while let Ok((stream, _)) = listener.accept().await {
                let service = service.clone();
                let service = service_fn(move |request| dialect.serve(service.clone(), request));
                let connection = http1::Builder::new().serve_connection(TokioIo::new(stream), service);
                tokio::spawn(connection);
            }
        })
    }

    /// Makes the server accept connections but never respond.
    pub fn hang(&mut self) -> Result<()> {
        self.stop();
        let listener = self.listen()?;
        self.serve(async move {
            let _listener = listener;
            std::future::pending::<()>().await;
        })
    }

    /// Returns the files of all objects whose path contains `substring`.
    pub fn objects(&self, substring: &str) -> Vec<PathBuf> {
        let (mut dirs, mut found) = (vec![self.dir.join(BUCKET)], Vec::new());
        while let Some(dir) = dirs.pop() {
            for entry in std::fs::read_dir(dir).into_iter().flatten().flatten() {
                match entry.path() {
                    path if path.is_dir() => dirs.push(path),
                    path if path.to_string_lossy().contains(substring) => found.push(path),
                    _ => {}
                }
            }
        }
        found
    }

    fn listen(&mut self) -> Result<TcpListener> {
        // Retry, because the previous listener closes asynchronously.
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

    fn serve(&mut self, server: impl Future<Output = ()> + Send + 'static) -> Result<()> {
        let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build()?;
        runtime.spawn(server);
        self.runtime = Some(runtime);
        Ok(())
    }
}

impl Drop for S3 {
    fn drop(&mut self) {
        self.stop();
    }
}
