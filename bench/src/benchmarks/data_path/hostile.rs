//! Measures a node's memory use and another sandbox's latency under resource exhaustion attacks.

use std::time::Duration;

use anyhow::{Context, Result};
use tokio::io::{AsyncWrite, AsyncWriteExt};
use tokio::net::TcpSocket;
use tokio::time::{Instant, sleep};
use tokio_rustls::TlsConnector;

use crate::Effort;
use crate::harness::cluster::{Cluster, remove};
use crate::harness::measure::{Samples, timed};
use crate::harness::process::Process;
use crate::harness::report::Report;

mod http2;

const OBSERVATION_PERIOD: Duration = Duration::from_secs(15);
/// Time for a node to return freed memory to the OS.
const RECOVERY: Duration = Duration::from_secs(15);

pub async fn measure(cluster: &Cluster, effort: Effort, report: &mut Report) -> Result<()> {
    let (tenant, neighbour) = (cluster.create(0).await?, cluster.create(0).await?);
    cluster.exec(0, &tenant.id, "truncate -s 1G large; truncate -s 60000 small").await?;
    let entry_node = cluster.next_node(tenant.owner);
    let (node, (address, key)) =
        (Process::from_pid(cluster.nodes()[entry_node].pid)?, cluster.endpoint(entry_node)?);
    let download = |name| format!("/toolbox/{}/files/download?path={name}", tenant.id);
    let head = format!("GET {} HTTP/1.1\r\nHost: a\r\n", download("large"));
    let http1_cases = [
        ("unterminated request heads", 4_000, format!("{head}X: {}", "x".repeat(90_000))),
        ("megabyte-sized request heads", 4_000, format!("{head}X: {}", "x".repeat(1_000_000))),
        ("idle connections, above the node's limit", 6_000, String::new()),
        ("unread downloads", 800, format!("{head}Authorization: Bearer {key}\r\n\r\n")),
    ];
    let http2_cases = [
        ("unterminated HTTP/2 header blocks", 4_000, http2::unterminated_headers()),
        ("connections with 2,000 rapid resets", 1_000, http2::rapid_resets()),
        (
            "connections with 256 HPACK-amplified requests and a zero window",
            1_000,
            http2::compressed_headers(),
        ),
        (
            "connections with 256 downloads and a zero window",
            50,
            http2::downloads(&download("large"), key, 0),
        ),
        (
            "connections with 256 small unread downloads",
            200,
            http2::downloads(&download("small"), key, 1 << 30),
        ),
    ];
    let (tls, https) = (http2::connector(cluster.ca_cert())?, &cluster.nodes()[entry_node].https);
    let http1_cases =
        http1_cases.map(|(label, count, payload)| (label, count, payload.into_bytes(), address, None));
    let http2_cases = http2_cases.map(|(label, count, payload)| {
        (label, count, payload, https.trim_start_matches("https://"), Some(&tls))
    });
    for (label, count, payload, address, tls) in http1_cases.into_iter().chain(http2_cases) {
        let (count, before) = (effort.samples(count), node.memory()?.anonymous);
        let (mut open, mut peak) = (Vec::new(), 0.0_f64);
        for _ in 0..count {
            let mut stream = connect(address, tls).await?;
            // The node may already have closed the connection.
            let _ = stream.write_all(&payload).await;
            let _ = stream.flush().await;
            open.push(stream);
            peak = peak.max(node.memory()?.anonymous - before);
        }
        let (end, mut latencies) = (Instant::now() + OBSERVATION_PERIOD, Vec::new());
        while Instant::now() < end {
            let served = timed(cluster.exec(entry_node, &neighbour.id, "true")).await;
            latencies.push(served.with_context(|| format!("exec in another sandbox during {label}"))?.0);
            peak = peak.max(node.memory()?.anonymous - before);
            sleep(Duration::from_millis(50)).await;
        }
        drop(open);
        sleep(RECOVERY).await;
        let retained = node.memory()?.anonymous - before;
        report.figure(
            &format!("{count} {label}: exec in another sandbox"),
            &Samples::from_latencies(latencies)?,
            "succeeds",
        );
        report.figure(
            "… peak growth of the node's anonymous memory",
            &Samples::from_mebibytes(vec![peak])?,
            "bounded",
        );
        report.figure("… retained afterwards", &Samples::from_mebibytes(vec![retained.max(0.0)])?, "");
    }
    report.note(format!(
        "Hostile: all traffic goes through a node that owns neither sandbox, for {OBSERVATION_PERIOD:?} \
         after the last connection opens. Retained memory is measured {RECOVERY:?} after the connections \
         close."
    ));
    remove(cluster, &tenant).await?;
    remove(cluster, &neighbour).await
}

/// Connects with a small receive buffer.
async fn connect(address: &str, tls: Option<&TlsConnector>) -> Result<Box<dyn AsyncWrite + Unpin>> {
    let socket = TcpSocket::new_v4()?;
    socket.set_recv_buffer_size(4096)?;
    let tcp = socket.connect(address.parse()?).await.context("connect")?;
    Ok(match tls {
        Some(tls) => Box::new(tls.connect("localhost".try_into()?, tcp).await.context("TLS handshake")?),
        None => Box::new(tcp),
    })
}
