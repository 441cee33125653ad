//! `GET /atoll/channel`: the framed protocol with which the SSH gateway and image builds run programs in the
//! sandbox (see `atoll_api::channel`).
//!
//! Backpressure propagates in both directions. Input stays in the connection until the program reads it, and
//! output stays in the pipe until the gateway reads it.

mod frames;
mod listen;
mod program;
mod resolve;
pub mod sftp;
mod tunnel;

pub use listen::PendingConnections;

use std::sync::Arc;
use std::time::Duration;

use atoll_api::channel::{CHANNEL_UPGRADE, ChannelOpen, ChannelProgram, FrameKind};
use axum::body::Body;
use axum::extract::{Request, State};
use axum::http::{HeaderValue, StatusCode, header};
use axum::response::Response;
use hyper_util::rt::TokioIo;
use tokio::sync::mpsc;

use crate::exec::login_shell::LoginShells;
use crate::http::errors::ApiError;
use crate::http::waiters::Waiters;
use crate::sandbox::Sandbox;
use crate::state_dir::StateDir;
use frames::{Frame, FrameReader, write_frames};

const OPEN_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum number of queued output frames, each of at most 16 KiB.
const OUTPUT_FRAMES_MAX: usize = 4;

/// The state of the channel route.
pub struct ChannelState {
    pub sandbox: Arc<Sandbox>,
    pub login_shells: LoginShells,
    pub state_dir: StateDir,
    pub pending_connections: Arc<PendingConnections>,
    pub waiters: Arc<Waiters>,
}

pub async fn open(
    State(state): State<Arc<ChannelState>>,
    mut request: Request,
) -> Result<Response, ApiError> {
    let protocol =
        request.headers().get(header::UPGRADE).and_then(|value| value.to_str().ok()).unwrap_or_default();
    if !protocol.eq_ignore_ascii_case(CHANNEL_UPGRADE) {
        return Err(ApiError::bad_request(format!("this route needs Upgrade: {CHANNEL_UPGRADE}")));
    }
    let upgrade = hyper::upgrade::on(&mut request);
    // The task exits when the connection closes.
    tokio::spawn(async move {
        match upgrade.await {
            Ok(upgraded) => serve(TokioIo::new(upgraded), &state).await,
            Err(error) => tracing::debug!(%error, "channel upgrade"),
        }
    });
    let mut response = Response::new(Body::empty());
    *response.status_mut() = StatusCode::SWITCHING_PROTOCOLS;
    response.headers_mut().insert(header::CONNECTION, HeaderValue::from_static("upgrade"));
    response.headers_mut().insert(header::UPGRADE, HeaderValue::from_static(CHANNEL_UPGRADE));
    Ok(response)
}

async fn serve(stream: TokioIo<hyper::upgrade::Upgraded>, state: &ChannelState) {
    let (reader, writer) = tokio::io::split(stream);
    let mut frames = FrameReader::new(reader);
    let (output, output_rx) = mpsc::channel(OUTPUT_FRAMES_MAX);
    let session = async {
        let result = match tokio::time::timeout(OPEN_TIMEOUT, read_open(&mut frames)).await {
            Err(_) => Err("timed out waiting for the open frame".to_owned()),
            Ok(Err(reason)) => Err(reason),
            Ok(Ok(open)) => match &open.program {
                ChannelProgram::Connect { host, port } => {
                    tunnel::run(tunnel::connect(host, *port), &mut frames, &output).await
                }
                ChannelProgram::ConnectUnix { path } => {
                    let connecting = tunnel::connect_unix(state.sandbox.launcher.account(), path);
                    tunnel::run(connecting, &mut frames, &output).await
                }
                ChannelProgram::Take { ticket } => {
                    let accepted = async { state.pending_connections.take(ticket) };
                    tunnel::run(accepted, &mut frames, &output).await
                }
                ChannelProgram::Listen(at) => listen::run(state, at, &mut frames, &output).await,
                ChannelProgram::Exec { .. } if open.pty.is_none() => {
                    let _waiter = state.waiters.add();
                    program::run(state, &open, &mut frames, &output).await
                }
                _ => program::run(state, &open, &mut frames, &output).await,
            },
        };
        if let Err(reason) = result {
            // The gateway may already have disconnected.
            let _ = output.send(Frame::new(FrameKind::Refused, reason.into_bytes())).await;
        }
        drop(output);
    };
    tokio::join!(session, write_frames(writer, output_rx));
}

async fn read_open<R: tokio::io::AsyncRead + Unpin>(
    frames: &mut FrameReader<R>,
) -> Result<ChannelOpen, String> {
    match frames.next().await {
        Ok(Some(Frame { kind: FrameKind::Open, payload })) => {
            serde_json::from_slice(&payload).map_err(|error| format!("malformed open frame: {error}"))
        }
        Ok(Some(_)) => Err("the first frame must be an open frame".into()),
        Ok(None) => Err("closed before an open frame".into()),
        Err(error) => Err(error.to_string()),
    }
}
