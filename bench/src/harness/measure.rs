//! Sample statistics (medians, percentiles and ratios) and a load generator.

use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use tokio::task::JoinSet;

/// A non-empty set of measurements.
#[derive(Debug, Clone)]
pub struct Samples {
    sorted: Vec<f64>,
    unit: Unit,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Unit {
    /// Lower is better.
    Milliseconds,
    /// Higher is better.
    PerSecond,
    /// Memory use. Lower is better.
    Mebibytes,
    Kibibytes,
    /// CPU time.
    Microseconds,
}

impl Samples {
    pub fn from_latencies(latencies: impl IntoIterator<Item = Duration>) -> Result<Samples> {
        let milliseconds = latencies.into_iter().map(|latency| latency.as_secs_f64() * 1_000.0);
        Samples::new(milliseconds.collect(), Unit::Milliseconds)
    }

    pub fn from_rates(per_second: Vec<f64>) -> Result<Samples> {
        Samples::new(per_second, Unit::PerSecond)
    }

    pub fn from_mebibytes(mebibytes: Vec<f64>) -> Result<Samples> {
        Samples::new(mebibytes, Unit::Mebibytes)
    }

    pub fn new(mut values: Vec<f64>, unit: Unit) -> Result<Samples> {
        ensure!(!values.is_empty(), "nothing was measured");
        values.sort_by(f64::total_cmp);
        Ok(Samples { sorted: values, unit })
    }

    pub fn len(&self) -> usize {
        self.sorted.len()
    }

    pub fn unit(&self) -> Unit {
        self.unit
    }

    pub fn median(&self) -> f64 {
        let middle = self.sorted.len() / 2;
        match self.sorted.len() % 2 {
            1 => self.sorted[middle],
            _ => (self.sorted[middle - 1] + self.sorted[middle]) / 2.0,
        }
    }

    /// Returns the 99th percentile, which is the maximum if there are fewer than 100 samples.
    pub fn p99(&self) -> f64 {
        self.percentile(99)
    }

    /// Returns the nearest-rank percentile.
    pub fn percentile(&self, percent: usize) -> f64 {
        let rank = (self.sorted.len() * percent).div_ceil(100);
        self.sorted[rank.max(1) - 1]
    }

    pub fn ratio_to(&self, reference: &Samples) -> f64 {
        self.median() / reference.median()
    }
}

pub async fn timed<T>(work: impl Future<Output = Result<T>>) -> Result<(Duration, T)> {
    let start = Instant::now();
    let value = work.await?;
    Ok((start.elapsed(), value))
}

/// Sends one request, given the client index and the request index.
pub type Request = dyn Fn(usize, usize) -> futures_util::future::BoxFuture<'static, Result<()>> + Send + Sync;

/// The results of a load run. Failed requests are excluded from the latencies.
#[derive(Debug, Default)]
pub struct Load {
    pub latencies: Vec<Duration>,
    pub failed: usize,
    first_failure: Option<String>,
    elapsed: Duration,
}

impl Load {
    pub const fn new() -> Load {
        Load { latencies: Vec::new(), failed: 0, first_failure: None, elapsed: Duration::ZERO }
    }

    pub fn add(&mut self, result: Result<(Duration, ())>) {
        match result {
            Ok((latency, ())) => self.latencies.push(latency),
            Err(error) => {
                self.failed += 1;
                self.first_failure.get_or_insert_with(|| format!("{error:#}"));
            }
        }
    }

    pub fn per_second(&self) -> f64 {
        self.latencies.len() as f64 / self.elapsed.as_secs_f64()
    }

    /// Fails if the error rate exceeds 1%, which would invalidate the measurement.
    pub fn check_error_rate(&self) -> Result<()> {
        let total = self.latencies.len() + self.failed;
        let cause = self.first_failure.as_deref().unwrap_or("no request was made");
        ensure!(
            total > 0 && self.failed * 100 <= total,
            "{} of {total} requests failed: {cause}",
            self.failed
        );
        Ok(())
    }
}

/// Runs closed-loop clients for `duration`. Each client sends at least one request.
pub async fn drive(clients: usize, duration: Duration, request: Arc<Request>) -> Result<Load> {
    let mut tasks = JoinSet::new();
    let start = Instant::now();
    for client in 0..clients {
        let request = request.clone();
        tasks.spawn(async move {
            let mut load = Load::new();
            for number in 0.. {
                load.add(timed(request(client, number)).await);
                if start.elapsed() >= duration {
                    break;
                }
            }
            load
        });
    }
    let mut all = Load::new();
    while let Some(load) = tasks.join_next().await {
        let load = load.context("a client panicked")?;
        all.latencies.extend(load.latencies);
        all.failed += load.failed;
        all.first_failure = all.first_failure.or(load.first_failure);
    }
    all.elapsed = start.elapsed();
    Ok(all)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn samples(milliseconds: &[u64]) -> Samples {
        Samples::from_latencies(milliseconds.iter().map(|ms| Duration::from_millis(*ms))).unwrap()
    }

    #[test]
    fn median_ignores_input_order() {
        assert_eq!(samples(&[9, 1, 5]).median(), 5.0);
        assert_eq!(samples(&[4, 1, 3, 2]).median(), 2.5);
        assert_eq!(samples(&[7]).median(), 7.0);
    }

    #[test]
    fn p99_uses_nearest_rank() {
        let hundred: Vec<u64> = (1..=100).collect();
        let two_hundred: Vec<u64> = (1..=200).collect();

        assert_eq!(samples(&hundred).p99(), 99.0);
        assert_eq!(samples(&two_hundred).p99(), 198.0);
        assert_eq!(samples(&[3, 1, 2]).p99(), 3.0);
    }

    #[test]
    fn ratio_compares_medians() {
        assert_eq!(samples(&[1, 2, 90]).ratio_to(&samples(&[4, 4, 4])), 0.5);
    }

    #[test]
    fn empty_samples_are_rejected() {
        assert!(Samples::from_rates(Vec::new()).is_err());
    }

    #[tokio::test]
    async fn load_terminates_and_counts_failures() {
        let request: Arc<Request> = Arc::new(|client, number| {
            Box::pin(async move {
                tokio::task::yield_now().await;
                ensure!(client == 0 || number > 0, "injected failure");
                Ok(())
            })
        });

        let load = drive(2, Duration::from_millis(20), request).await.unwrap();

        assert_eq!(load.failed, 1);
        assert!(!load.latencies.is_empty() && load.per_second() > 0.0);
    }

    #[test]
    fn error_rate_above_one_percent_is_rejected() {
        let failing = Load { failed: 2, latencies: vec![Duration::ZERO; 100], ..Load::default() };
        let acceptable = Load { failed: 1, latencies: vec![Duration::ZERO; 99], ..Load::default() };

        assert!(failing.check_error_rate().is_err() && Load::default().check_error_rate().is_err());
        assert!(acceptable.check_error_rate().is_ok());
    }
}
