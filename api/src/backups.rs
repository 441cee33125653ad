//! Scheduled backups: their settings, their history, and when the next one is due.

pub mod names;

use std::fmt;
use std::ops::RangeInclusive;

use serde::{Deserialize, Serialize};

/// The purpose label that seals [`BackupSecrets`].
pub const SEAL_PURPOSE: &str = "backup schedule";

const INTERVAL_MINUTES: RangeInclusive<u32> = 1..=31 * 24 * 60;
const KEEP: RangeInclusive<u32> = 1..=1000;
const TEXT_BYTES_MAX: usize = 1024;
/// The delay after a failure, and the time for which a previous leader may finish its backup.
const RETRY_MS: u64 = 10 * 60_000;

/// A directory or an S3 bucket with backups.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "camelCase")]
pub struct BackupLocation {
    /// `s3://BUCKET/PREFIX`, or the absolute path of a directory that all nodes share.
    pub url: String,
    /// The S3 service's URL. Default: Amazon S3.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub endpoint: Option<String>,
    /// The bucket's region. Default: `us-east-1`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub region: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub access_key_id: Option<String>,
}

impl BackupLocation {
    /// Returns the bucket's name and the prefix, or `None` for a directory.
    pub fn bucket(&self) -> Option<(&str, &str)> {
        let path = self.url.strip_prefix("s3://")?.trim_end_matches('/');
        Some(path.split_once('/').unwrap_or((path, "")))
    }
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "camelCase")]
pub struct BackupSettings {
    pub destination: BackupLocation,
    pub interval_minutes: u32,
    /// The number of complete backups to keep.
    pub keep: u32,
}

#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "camelCase")]
pub struct BackupSecrets {
    pub passphrase: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub secret_access_key: Option<String>,
}

impl fmt::Debug for BackupSecrets {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("BackupSecrets(…)")
    }
}

impl BackupSettings {
    pub fn interval_ms(&self) -> u64 {
        u64::from(self.interval_minutes) * 60_000
    }

    /// Checks everything except the syntax of a bucket's settings.
    pub fn check(&self, secrets: &BackupSecrets) -> Result<(), &'static str> {
        let BackupLocation { url, endpoint, region, access_key_id } = &self.destination;
        let BackupSecrets { passphrase, secret_access_key } = secrets;
        let options: Vec<&String> =
            [endpoint, region, access_key_id, secret_access_key].into_iter().flatten().collect();
        let is_bounded = options
            .iter()
            .copied()
            .chain([url, passphrase])
            .all(|text| (1..=TEXT_BYTES_MAX).contains(&text.len()));
        let is_bucket = self.destination.bucket().is_some();
        let rules = [
            (INTERVAL_MINUTES.contains(&self.interval_minutes), "the interval must be 1 minute to 31 days"),
            (KEEP.contains(&self.keep), "keep must be 1 to 1000"),
            (is_bounded, "the passphrase and each setting of the destination must have 1 to 1024 bytes"),
            // A restore removes these from the end of the passphrase file.
            (!passphrase.ends_with(['\r', '\n']), "the passphrase must not end with a line break"),
            (
                is_bucket || url.starts_with('/'),
                "the destination must be s3://BUCKET/PREFIX or an absolute path",
            ),
            (is_bucket || options.is_empty(), "a directory takes no endpoint, region or access key"),
            (
                !is_bucket || secret_access_key.is_some(),
                "a bucket needs an access key ID and a secret access key",
            ),
        ];
        rules.into_iter().try_for_each(|(holds, message)| if holds { Ok(()) } else { Err(message) })
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "lowercase")]
pub enum BackupOutcome {
    /// The backup has started, and its node has not reported a result.
    Started,
    Complete,
    /// The backup is stored, but omits some data.
    Incomplete,
    Failed,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Attempt {
    pub node_name: String,
    pub started_at_ms: u64,
    pub updated_at_ms: u64,
    pub outcome: BackupOutcome,
    pub problem: Option<String>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Schedule {
    pub settings: BackupSettings,
    pub created_at_ms: u64,
    /// Set by a restore, because a restored copy of a cluster must not replace the original's backups.
    pub is_paused: bool,
    pub last_attempt: Option<Attempt>,
    /// When the last complete backup started.
    pub last_success_ms: Option<u64>,
}

impl Schedule {
    /// Returns whether a leader that is not writing a backup should start one.
    pub fn is_due(&self, now_ms: u64) -> bool {
        let interval_ms = self.settings.interval_ms();
        // A time in the far future comes from a wrong clock, and must not stop the backups.
        let has_waited = |last: &Attempt| match last.outcome {
            BackupOutcome::Complete => now_ms.abs_diff(last.started_at_ms) >= interval_ms,
            BackupOutcome::Incomplete => {
                now_ms.abs_diff(last.started_at_ms) >= interval_ms
                    || now_ms.abs_diff(last.updated_at_ms) >= self.lateness_ms(last).max(RETRY_MS)
            }
            BackupOutcome::Started | BackupOutcome::Failed => {
                now_ms.abs_diff(last.updated_at_ms) >= interval_ms.min(RETRY_MS)
            }
        };
        !self.is_paused && self.last_attempt.as_ref().is_none_or(has_waited)
    }

    /// Returns how long a complete backup had been due when `attempt` started. As a delay, this doubles with each
    /// attempt, so that a permanent omission causes only a few additional backups.
    fn lateness_ms(&self, attempt: &Attempt) -> u64 {
        let after_success = self.last_success_ms.map(|at_ms| at_ms + self.settings.interval_ms());
        attempt.started_at_ms.saturating_sub(after_success.unwrap_or(self.created_at_ms))
    }

    /// Returns the age of the last complete backup, or of the schedule if there is none.
    pub fn age_ms(&self, now_ms: u64) -> u64 {
        now_ms.saturating_sub(self.last_success_ms.unwrap_or(self.created_at_ms))
    }

    pub fn is_overdue(&self, now_ms: u64) -> bool {
        self.age_ms(now_ms) > 2 * self.settings.interval_ms()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR_MS: u64 = 3_600_000;

    fn hourly(url: &str) -> BackupSettings {
        let destination = BackupLocation { url: url.into(), ..BackupLocation::default() };
        BackupSettings { destination, interval_minutes: 60, keep: 3 }
    }

    fn attempt(at_ms: u64, outcome: BackupOutcome) -> Attempt {
        Attempt { node_name: "n1".into(), started_at_ms: at_ms, updated_at_ms: at_ms, outcome, problem: None }
    }

    #[test]
    fn failed_and_interrupted_backups_are_repeated_before_the_interval_ends() {
        let new = Schedule { settings: hourly("/backups"), ..Schedule::default() };
        assert!(new.is_due(0));
        assert!(!Schedule { is_paused: true, ..new.clone() }.is_due(HOUR_MS));
        for (outcome, delay_ms) in [
            (BackupOutcome::Complete, HOUR_MS),
            (BackupOutcome::Failed, RETRY_MS),
            (BackupOutcome::Started, RETRY_MS),
        ] {
            let at_ms = 100 * HOUR_MS;
            let schedule = Schedule { last_attempt: Some(attempt(at_ms, outcome)), ..new.clone() };

            let due =
                [at_ms - 1, at_ms + delay_ms - 1, at_ms + delay_ms, 0].map(|now_ms| schedule.is_due(now_ms));

            assert_eq!(due, [false, false, true, true], "{outcome:?}");
        }
    }

    #[test]
    fn incomplete_backups_are_repeated_with_growing_delays() {
        const MINUTE_MS: u64 = 60_000;
        for (last_success_ms, first) in [(None, 0), (Some(0), 60)] {
            let mut schedule =
                Schedule { settings: hourly("/backups"), last_success_ms, ..Schedule::default() };
            let mut starts = Vec::new();

            for minute in 0..240 {
                let at_ms = (first + minute) * MINUTE_MS;
                if schedule.is_due(at_ms) {
                    schedule.last_attempt = Some(attempt(at_ms, BackupOutcome::Incomplete));
                    starts.push(minute);
                }
            }

            assert_eq!(starts, [0, 10, 20, 40, 80, 140, 200]);
        }
    }

    #[test]
    fn invalid_settings_are_rejected() {
        let secrets = BackupSecrets { passphrase: "p".into(), secret_access_key: None };
        assert_eq!(hourly("/backups").check(&secrets), Ok(()));
        assert!(hourly("/backups").check(&BackupSecrets::default()).is_err());
        for settings in [
            hourly("backups"),
            hourly("s3://without-key"),
            hourly(&"/a".repeat(TEXT_BYTES_MAX)),
            BackupSettings { keep: 0, ..hourly("/backups") },
            BackupSettings { interval_minutes: 0, ..hourly("/backups") },
        ] {
            assert!(settings.check(&secrets).is_err(), "{settings:?}");
        }
    }
}
