//! Polls ACME Renewal Information (ARI, RFC 9773), with which a CA asks for an early renewal, for example because it
//! revokes a certificate. The CA cannot postpone a renewal.

use std::collections::BTreeMap;
use std::time::{Duration, SystemTime};

use anyhow::{Result, ensure};
use atoll_common::config::AcmeConfig;
use parking_lot::Mutex;
use reqwest::header::USER_AGENT;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use time::OffsetDateTime;
use tracing::warn;

use super::acme_client::{http_client, read_body};

/// This also limits the orders if a CA asks to renew every certificate immediately.
const FIRST_CHECK_DELAY: Duration = Duration::from_secs(3600);
const CHECK_INTERVAL: Duration = Duration::from_secs(6 * 3600);
/// Longer than the backoff of a failing order, during which its certificate is not looked up.
const RETENTION: Duration = Duration::from_secs(48 * 3600);
/// Short, because orders wait for a check.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// The suggested renewal times, by certificate ID.
#[derive(Default)]
pub(super) struct RenewalInfo(Mutex<BTreeMap<String, Entry>>);

struct Entry {
    config: AcmeConfig,
    looked_up_at: SystemTime,
    check_at: SystemTime,
    renew_at: Option<SystemTime>,
}

impl RenewalInfo {
    /// Returns whether the CA has asked for a renewal by now. A certificate is polled for as long as it is looked up.
    pub(super) fn is_due(&self, id: String, config: &AcmeConfig, now: SystemTime) -> bool {
        let mut entries = self.0.lock();
        let entry = entries.entry(id).or_insert_with(|| Entry {
            config: config.clone(),
            looked_up_at: now,
            check_at: now + FIRST_CHECK_DELAY,
            renew_at: None,
        });
        entry.looked_up_at = now;
        entry.renew_at.is_some_and(|at| at <= now)
    }

    /// Asks the CA about one certificate, if a check is due.
    pub(super) async fn check_next(&self) {
        let Some((id, config)) = self.begin_check(SystemTime::now()) else { return };
        match fetch(&config, &id).await {
            Ok(renew_at) => self.record(&id, renew_at),
            Err(error) => {
                warn!(error = format!("{error:#}"), "cannot ask the CA when to renew a certificate")
            }
        }
    }

    fn begin_check(&self, now: SystemTime) -> Option<(String, AcmeConfig)> {
        let mut entries = self.0.lock();
        entries.retain(|_, entry| now < entry.looked_up_at + RETENTION);
        let (id, entry) = entries.iter_mut().find(|(_, entry)| entry.check_at <= entry.looked_up_at)?;
        entry.check_at = now.max(entry.looked_up_at) + CHECK_INTERVAL;
        Some((id.clone(), entry.config.clone()))
    }

    fn record(&self, id: &str, renew_at: Option<SystemTime>) {
        if let Some(entry) = self.0.lock().get_mut(id) {
            entry.renew_at = renew_at;
        }
    }
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Directory {
    renewal_info: Option<String>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Suggestion {
    suggested_window: Window,
}

#[derive(Deserialize)]
struct Window {
    #[serde(with = "time::serde::rfc3339")]
    start: OffsetDateTime,
    #[serde(with = "time::serde::rfc3339")]
    end: OffsetDateTime,
}

impl Window {
    /// Returns the time at which `fraction` of the window has passed.
    fn at(&self, fraction: f64) -> Result<SystemTime> {
        ensure!(self.start < self.end, "the suggested window is empty");
        Ok(SystemTime::from(self.start) + (self.end - self.start).unsigned_abs().mul_f64(fraction))
    }
}

/// Returns a random time in the suggested window, or `None` if the CA does not support ARI.
async fn fetch(config: &AcmeConfig, id: &str) -> Result<Option<SystemTime>> {
    let http = http_client(config)?;
    let directory: Directory = get(&http, &config.directory).await?;
    let Some(url) = directory.renewal_info else { return Ok(None) };
    let url = format!("{}/{id}", url.trim_end_matches('/'));
    let suggestion: Suggestion = get(&http, &url).await?;
    suggestion.suggested_window.at(rand::random()).map(Some)
}

async fn get<T: DeserializeOwned>(http: &reqwest::Client, url: &str) -> Result<T> {
    // ACME servers reject requests without a user agent.
    let request = http.get(url).header(USER_AGENT, "atoll").timeout(REQUEST_TIMEOUT);
    let mut response = request.send().await?.error_for_status()?;
    Ok(serde_json::from_slice(&read_body(&mut response).await?)?)
}

#[cfg(test)]
mod tests {
    use atoll_common::config::{CertificateConfig, CertificateSource};
    use serde_json::json;

    use super::*;

    fn hour(number: u64) -> SystemTime {
        SystemTime::UNIX_EPOCH + Duration::from_secs(number * 3600)
    }

    #[test]
    fn a_certificate_is_polled_while_in_use_and_is_due_at_the_suggested_time() {
        let settings: CertificateConfig =
            toml::from_str("acme='https://ca.example'\nnames=['a.example']").unwrap();
        let Ok(CertificateSource::Acme(config)) = settings.source() else { panic!("{settings:?}") };
        let info = RenewalInfo::default();
        let is_due = |number: u64| info.is_due("id".into(), &config, hour(number));
        let is_checked = |number: u64| info.begin_check(hour(number)).is_some();

        let checks: Vec<u64> = (0..15).filter(|number| !is_due(*number) && is_checked(*number)).collect();
        assert_eq!(checks, [1, 7, 13]);

        info.record("id", Some(hour(16)));
        assert_eq!([is_due(15), is_due(16)], [false, true]);

        assert!(!(17..70).any(is_checked), "the certificate has been replaced");
        assert!(info.0.lock().is_empty());
    }

    #[test]
    fn the_renewal_time_is_within_a_valid_window() {
        let middle = |start: &str, end: &str| {
            let body = json!({ "suggestedWindow": { "start": start, "end": end }, "explanationURL": "" });
            serde_json::from_value::<Suggestion>(body).unwrap().suggested_window.at(0.5).ok()
        };
        let (early, late) = ("1970-01-01T02:00:00Z", "1970-01-01T05:00:00.000+01:00");

        assert_eq!([middle(early, late), middle(late, early)], [Some(hour(3)), None]);
    }
}
