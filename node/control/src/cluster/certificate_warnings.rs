//! Warns about public certificates that are not being renewed. CAs no longer send reminders.

use std::time::{Duration, SystemTime};

use atoll_api_rest::{ClusterWarning, Severity};

use super::ClusterHandler;

const DAY_S: u64 = 24 * 3600;
/// Certificates from files may last a year, and their usual renewal is 30 days before they expire.
const NOTICE_MAX: Duration = Duration::from_secs(21 * DAY_S);

impl ClusterHandler {
    pub(super) fn certificate_warnings(&self) -> Vec<ClusterWarning> {
        let failure = self.cluster.read(|state| state.cluster_domain.as_ref()?.failure.clone());
        let validities = self.certificates.trusted_validities();
        let expiries = validities.into_iter().filter_map(|validity| for_expiry(validity, SystemTime::now()));
        expiries.chain(failure.as_deref().map(for_failed_order)).collect()
    }
}

/// ACME renews with a third of the lifetime left, so a certificate with less than a quarter is overdue.
fn for_expiry((start, end): (SystemTime, SystemTime), now: SystemTime) -> Option<ClusterWarning> {
    let notice = (end.duration_since(start).unwrap_or_default() / 4).min(NOTICE_MAX);
    let (severity, when) = match end.duration_since(now) {
        Err(_) => (Severity::Critical, "has expired".to_owned()),
        Ok(left) if left > notice => return None,
        Ok(left) if left.as_secs() <= DAY_S => (Severity::Critical, "expires within a day".to_owned()),
        Ok(left) => (Severity::Warning, format!("expires within {} days", left.as_secs().div_ceil(DAY_S))),
    };
    Some(ClusterWarning {
        severity,
        title: format!("A public certificate {when}"),
        advice: "Replace the certificate files, or search the leader's log for ACME errors.".into(),
        page: "tls".into(),
    })
}

fn for_failed_order(failure: &str) -> ClusterWarning {
    ClusterWarning {
        severity: Severity::Warning,
        title: "The last certificate order for the cluster's domain failed".into(),
        advice: format!("Run `atoll cluster domain status`. Reason: {failure}."),
        page: "cluster-domain".into(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_certificate_is_reported_only_once_its_renewal_is_overdue() {
        let day = |number: u64| SystemTime::UNIX_EPOCH + Duration::from_secs(number * DAY_S);
        for (lifetime, age, expected) in [
            (90, 61, None),
            (6, 4, None),
            (365, 335, None),
            (90, 70, Some((Severity::Warning, "A public certificate expires within 20 days"))),
            (6, 5, Some((Severity::Critical, "A public certificate expires within a day"))),
            (90, 91, Some((Severity::Critical, "A public certificate has expired"))),
        ] {
            let warning = for_expiry((day(0), day(lifetime)), day(age));

            assert_eq!(warning.as_ref().map(|warning| (warning.severity, warning.title.as_str())), expected);
        }
    }
}
