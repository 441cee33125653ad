//! The parts of the listeners that follow the cluster-wide settings.

use std::fmt;
use std::sync::Arc;

use atoll_api_rest::OidcConfig;
use atoll_cluster::leader::certificate::CertificateController;
use atoll_cluster::membership::public_certificate::watch_certificates;
use atoll_cluster::settings::LiveSettings;
use atoll_common::config::{CertificateSource, Config};
use atoll_edge::LoginPage;
use futures_util::future::join;
use tracing::error;

use super::Process;
use super::control::Control;
use super::replicas::Replicas;

/// Runs the tasks that order and load certificates, and restarts them when `[certificate]` changes.
pub(super) fn spawn_certificate_tasks(process: &Process, replicas: &Replicas, control: &Control) {
    let (cluster, secrets) = (replicas.cluster.clone(), replicas.secrets.clone());
    let (public, settings) = (replicas.public.clone(), replicas.settings.clone());
    let (prober, cancel) = (control.domain_prober.clone(), process.cancel.clone());
    process.tasks.spawn(async move {
        while !cancel.is_cancelled() {
            let mut changes = settings.changes();
            let source = certificate_source(&settings);
            let configured = match &source {
                Some(CertificateSource::Acme(acme)) => Some(acme.clone()),
                Some(CertificateSource::Files { .. }) | None => None,
            };
            let controller = CertificateController {
                configured,
                cluster: cluster.clone(),
                secrets: secrets.clone(),
                prober: prober.clone(),
            };
            let watcher = watch_certificates(
                source.clone(),
                cluster.clone(),
                secrets.clone(),
                public.clone(),
                cancel.clone(),
            );
            let changed =
                async { while changes.changed().await.is_ok() && certificate_source(&settings) == source {} };
            tokio::select! {
                _ = join(controller.run(cancel.clone()), watcher) => {}
                () = changed => {}
            }
        }
    });
}

/// Stored settings are unusable on a node that lacks the DNS hook for their wildcard names.
fn certificate_source(settings: &LiveSettings) -> Option<CertificateSource> {
    let source = settings.current().config.certificate_source();
    source.inspect_err(|error| error!("a setting is unusable: {error:#}")).ok().flatten()
}

pub(super) fn oidc_config(config: &Config) -> OidcConfig {
    let Some(login) = &config.login else { return OidcConfig::default() };
    OidcConfig {
        issuer: login.issuer.clone(),
        client_id: login.client_id.clone(),
        audience: login.audiences.first().unwrap_or(&login.client_id).clone(),
        provider: "oidc".to_owned(),
        scope: login.scope.clone(),
    }
}

pub(super) fn login_page(url: String, replicas: &Replicas) -> Arc<dyn LoginPage> {
    Arc::new(DashboardLogin { url, settings: replicas.settings.clone() })
}

struct DashboardLogin {
    url: String,
    settings: Arc<LiveSettings>,
}

impl LoginPage for DashboardLogin {
    fn url(&self) -> Option<&str> {
        self.settings.current().config.login.is_some().then_some(self.url.as_str())
    }
}

impl fmt::Debug for DashboardLogin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.url)
    }
}
