//! Measures streaming through a non-owner node: log throughput and terminal echo latency.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use futures_util::{SinkExt, StreamExt};
use reqwest::Method;
use serde_json::{Value, json};
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_tungstenite::tungstenite::Message;
use tokio_tungstenite::tungstenite::client::IntoClientRequest;
use tokio_tungstenite::{WebSocketStream, client_async};

use crate::Effort;
use crate::harness::cluster::{Cluster, Sandbox, remove, send_ok};
use crate::harness::measure::Samples;
use crate::harness::report::Report;

const LOGS: usize = 10;
const LOG_BYTES: usize = 100_000_000;
const KEYSTROKES: usize = 300;
const TIMEOUT: Duration = Duration::from_secs(60);
const MEGABYTE: f64 = 1e6;

type Socket = WebSocketStream<TcpStream>;

pub async fn measure(cluster: &Cluster, effort: Effort, report: &mut Report) -> Result<()> {
    let sandbox = cluster.create(0).await?;
    let result = async {
        follow(cluster, &sandbox, effort, report).await?;
        echo(cluster, &sandbox, effort, report).await
    };
    let result = result.await;
    remove(cluster, &sandbox).await?;
    result
}

async fn follow(cluster: &Cluster, sandbox: &Sandbox, effort: Effort, report: &mut Report) -> Result<()> {
    let node = cluster.next_node(sandbox.owner);
    let post = |path: &str, body: Value| cluster.toolbox(node, &sandbox.id, Method::POST, path).json(&body);
    send_ok(post("/process/session", json!({ "sessionId": "bench" }))).await?;
    let mut rates = Vec::new();
    for _ in 0..effort.samples(LOGS) {
        let command = format!(
            "yes 0123456789abcdef0123456789abcdef0123456789abcdef0123456789abcde | head -c {LOG_BYTES}"
        );
        let start = Instant::now();
        let request = post("/process/session/bench/exec", json!({ "command": command, "runAsync": true }));
        let response: Value = serde_json::from_str(&send_ok(request).await?)?;
        let id = response["cmdId"].as_str().context("the command has no id")?;
        let path = format!("/process/session/bench/command/{id}/logs?follow=true");
        let mut socket = connect(cluster, node, sandbox, &path).await?;
        let mut bytes = 0;
        while let Some(message) = timeout(TIMEOUT, socket.next()).await.context("the log stream stalled")? {
            match message? {
                Message::Binary(chunk) => bytes += chunk.len(),
                Message::Close(_) => break,
                _ => {}
            }
        }
        ensure!(bytes >= LOG_BYTES, "received only {bytes} bytes of the log");
        rates.push(LOG_BYTES as f64 / MEGABYTE / start.elapsed().as_secs_f64());
    }
    report.figure("streaming a 100 MB log, in MB", &Samples::from_rates(rates)?, "–");
    report.note(
        "Log streaming: timed from the command request (`yes | head`) to the end of its log over a \
         WebSocket. The log is read while it is written.",
    );
    Ok(())
}

async fn echo(cluster: &Cluster, sandbox: &Sandbox, effort: Effort, report: &mut Report) -> Result<()> {
    for (node, label) in
        [(sandbox.owner, "through the owner"), (cluster.next_node(sandbox.owner), "through another node")]
    {
        let path = format!("/process/pty/create-connect?id=bench-{node}&cols=80&rows=24");
        let mut socket = connect(cluster, node, sandbox, &path).await?;
        socket.send(Message::Text("stty -echoctl; PS1=; echo rea\"\"dy; cat\r".into())).await?;
        read_until(&mut socket, b"ready").await?;
        let mut latencies = Vec::new();
        for number in 0..effort.samples(KEYSTROKES) {
            let key = [b'a' + u8::try_from(number % 26)?];
            let start = Instant::now();
            socket.send(Message::Binary(key.to_vec().into())).await?;
            read_until(&mut socket, &key).await?;
            latencies.push(start.elapsed());
        }
        socket.close(None).await?;
        report.figure(
            &format!("terminal keystroke echo, {label}"),
            &Samples::from_latencies(latencies)?,
            "–",
        );
    }
    Ok(())
}

async fn read_until(socket: &mut Socket, expected: &[u8]) -> Result<()> {
    let mut received = Vec::new();
    loop {
        match timeout(TIMEOUT, socket.next()).await.context("timed out waiting for terminal output")? {
            Some(message) => {
                if let Message::Binary(output) = message? {
                    received.extend_from_slice(&output);
                }
            }
            None => bail!("the terminal closed"),
        }
        if received.windows(expected.len()).any(|window| window == expected) {
            return Ok(());
        }
    }
}

async fn connect(cluster: &Cluster, node: usize, sandbox: &Sandbox, path: &str) -> Result<Socket> {
    let (address, key) = cluster.endpoint(node)?;
    let mut request = format!("ws://{address}/toolbox/{}{path}", sandbox.id).into_client_request()?;
    request.headers_mut().insert("authorization", format!("Bearer {key}").parse()?);
    let stream = TcpStream::connect(address).await?;
    stream.set_nodelay(true)?;
    let (socket, _) = client_async(request, stream).await?;
    Ok(socket)
}
