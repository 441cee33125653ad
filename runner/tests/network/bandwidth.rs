//! Tests the bandwidth limit.

use std::num::NonZeroU64;
use std::time::{Duration, Instant};

use atoll_runtime::embedded::network::{Network, NetworkConfig};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};

use crate::world::{Namespace, SITE, allow_all, config, with_world};

const BYTES_PER_S: u64 = 2_000_000;

/// Returns how long it takes to send as many bytes as the limit allows in a second.
async fn transfer(from: &mut TcpStream, to: &mut TcpStream) -> Duration {
    let (sent, mut received) = (vec![7; BYTES_PER_S as usize], vec![0; BYTES_PER_S as usize]);
    let started = Instant::now();
    let both = async { tokio::try_join!(from.write_all(&sent), to.read_exact(&mut received)) };
    tokio::time::timeout(Duration::from_secs(30), both).await.unwrap().unwrap();
    assert!(sent == received);
    started.elapsed()
}

#[test]
#[ignore = "needs root"]
fn each_direction_is_limited() {
    with_world(|world| async move {
        let limited =
            NetworkConfig { bytes_per_s: NonZeroU64::new(BYTES_PER_S), ..config(1, "10.88.0.0/16") };
        let network = Network::new(limited).unwrap();
        network.prepare().await.unwrap();
        let sandbox = Namespace::for_sandbox(&network, 0, &allow_all()).await;
        let address = format!("{SITE}:80");
        let listener = world.internet.run(|| std::net::TcpListener::bind(&address).unwrap());
        listener.set_nonblocking(true).unwrap();
        let mut inside = sandbox.connect(&address).await.unwrap();
        let (mut outside, _) = TcpListener::from_std(listener).unwrap().accept().await.unwrap();

        let upload = transfer(&mut inside, &mut outside).await;
        let download = transfer(&mut outside, &mut inside).await;

        // The bucket starts with a tenth of a second's bytes.
        assert!(upload.min(download) > Duration::from_millis(850), "{upload:?} up, {download:?} down");
    });
}
