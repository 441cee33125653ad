//! Tests the probing of a simulated daemon, on a paused clock.

use std::sync::atomic::AtomicUsize;

use atoll_api::daemon::Unresponsive;
use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream, duplex};

use super::*;

const DIAL_TIMEOUT: Duration = Duration::from_secs(5);
const HOUR: Duration = Duration::from_secs(3600);
/// The documented time within which a hung daemon is detected.
const DETECTION: Duration = Duration::from_secs(30);

#[derive(Clone)]
struct FakeDaemon {
    is_running: watch::Sender<bool>,
    dial_error: Arc<Mutex<Option<RunnerDialError>>>,
    sample: Arc<Mutex<DaemonSample>>,
    probes: Arc<AtomicUsize>,
}

#[async_trait]
impl Daemon for FakeDaemon {
    async fn connect(&self) -> Result<ByteStream, RunnerDialError> {
        self.probes.fetch_add(1, Ordering::Relaxed);
        let dial_error = self.dial_error.lock().clone();
        if let Some(error) = dial_error {
            if error == RunnerDialError::TimedOut {
                sleep(DIAL_TIMEOUT).await;
            }
            return Err(error);
        }
        let ((client, mut server), mut is_running) = (duplex(1024), self.is_running.subscribe());
        tokio::spawn(async move {
            let _ = is_running.wait_for(|is_running| *is_running).await;
            let _ = server.read(&mut [0; 1024]).await;
            let _ = server.write_all(b"HTTP/1.0 404 Not Found\r\n\r\n").await;
        });
        Ok(Box::new(client))
    }

    async fn sample(&self) -> Option<DaemonSample> {
        Some(*self.sample.lock())
    }
}

fn track() -> (Arc<Liveness>, FakeDaemon) {
    let daemon = FakeDaemon {
        is_running: watch::channel(true).0,
        dial_error: Arc::default(),
        sample: Arc::default(),
        probes: Arc::default(),
    };
    let probes = Probes::new(TaskTracker::new(), CancellationToken::new());
    (probes.track_daemon(Incarnation::for_build([0; 14]), Box::new(daemon.clone())), daemon)
}

/// Sends a request, and returns the client's and the daemon's end of its connection.
async fn request(liveness: &Arc<Liveness>) -> (ByteStream, DuplexStream) {
    let (client, server) = duplex(16);
    let mut client = liveness.watch(Box::new(client));
    client.write_all(b"request").await.unwrap();
    (client, server)
}

#[tokio::test(start_paused = true)]
async fn an_idle_daemon_is_not_probed_even_with_an_open_connection() {
    let (liveness, daemon) = track();
    let (mut client, mut server) = request(&liveness).await;
    server.write_u8(1).await.unwrap();
    client.read_u8().await.unwrap();

    sleep(HOUR).await;

    assert_eq!(daemon.probes.load(Ordering::Relaxed), 0);
    assert!(liveness.probes.tasks.is_empty());
}

#[tokio::test(start_paused = true)]
async fn a_long_command_fails_only_once_its_daemon_hangs() {
    let (liveness, daemon) = track();
    let (mut client, _server) = request(&liveness).await;
    assert!(timeout(HOUR, client.read_u8()).await.is_err());
    assert!(!liveness.is_unresponsive());

    daemon.is_running.send_replace(false);

    let error = timeout(DETECTION, client.read_u8()).await.unwrap().unwrap_err();
    assert!(Unresponsive::is_cause_of(&error) && liveness.is_unresponsive());
}

#[tokio::test(start_paused = true)]
async fn an_upload_to_a_hung_daemon_fails() {
    let (liveness, daemon) = track();
    daemon.is_running.send_replace(false);
    let (mut client, _server) = request(&liveness).await;

    let error = timeout(DETECTION, client.write_all(&[0; 1024])).await.unwrap().unwrap_err();

    assert!(Unresponsive::is_cause_of(&error));
}

#[tokio::test(start_paused = true)]
async fn an_abandoned_request_leads_to_detection_and_recovery_ends_the_probing() {
    let (liveness, daemon) = track();
    daemon.is_running.send_replace(false);
    drop(request(&liveness).await);
    sleep(DETECTION).await;
    assert!(liveness.is_unresponsive());
    sleep(HOUR).await;

    let mut changes = liveness.probes.changes.subscribe();
    daemon.is_running.send_replace(true);

    timeout(2 * REDIAL_DELAY, changes.changed()).await.unwrap().unwrap();
    assert!(!liveness.is_unresponsive() && liveness.probes.tasks.is_empty());
    let (mut client, _server) = request(&liveness).await;
    assert!(timeout(HOUR, client.read_u8()).await.is_err(), "new connections are not aborted");
}

#[tokio::test(start_paused = true)]
async fn a_silent_daemon_is_unresponsive_only_if_the_probe_reaches_it_and_it_can_run() {
    let asleep = DaemonSample::default();
    for (dial_error, sample, expected) in [
        (Some(RunnerDialError::TimedOut), asleep, true),
        (Some(RunnerDialError::PortClosed), asleep, true),
        (Some(RunnerDialError::Recovering), asleep, false),
        (Some(RunnerDialError::Overloaded), asleep, false),
        (Some(RunnerDialError::Host("no runner".into())), asleep, false),
        (None, DaemonSample { is_frozen: true, ..asleep }, false),
        (None, DaemonSample { runnable: 1, ..asleep }, false),
    ] {
        let (liveness, daemon) = track();
        daemon.is_running.send_replace(false);
        (*daemon.dial_error.lock(), *daemon.sample.lock()) = (dial_error.clone(), sample);

        liveness.expect_response();
        sleep(10 * DETECTION).await;

        assert_eq!(liveness.is_unresponsive(), expected, "{dial_error:?}, {sample:?}");
        liveness.suspend();
        sleep(SAMPLE_INTERVAL).await;
        assert!(liveness.probes.tasks.is_empty());
    }
}

#[tokio::test(start_paused = true)]
async fn dials_that_time_out_do_not_delay_the_detection() {
    let (liveness, daemon) = track();
    *daemon.dial_error.lock() = Some(RunnerDialError::TimedOut);

    liveness.expect_response();
    sleep(Duration::from_secs(20)).await;

    assert!(liveness.is_unresponsive());
}

#[tokio::test(start_paused = true)]
async fn a_connection_is_watched_again_after_a_pause() {
    let (liveness, daemon) = track();
    daemon.is_running.send_replace(false);
    let _waiting = request(&liveness).await;

    liveness.suspend();
    sleep(10 * DETECTION).await;
    assert!(!liveness.is_unresponsive() && liveness.probes.tasks.is_empty());

    liveness.resume();
    sleep(2 * DETECTION).await;
    assert!(liveness.is_unresponsive());
}

#[tokio::test(start_paused = true)]
async fn a_daemon_that_sends_data_is_responsive_even_if_it_accepts_no_probe() {
    let (liveness, daemon) = track();
    daemon.is_running.send_replace(false);
    let _waiting = request(&liveness).await;
    let (mut client, mut server) = request(&liveness).await;

    for _ in 0..20 {
        sleep(Duration::from_secs(15)).await;
        server.write_u8(1).await.unwrap();
        client.read_u8().await.unwrap();
        assert!(!liveness.is_unresponsive());
    }
}
