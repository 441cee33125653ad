//! Services: commands that start with the sandbox and are restarted when they exit.
//!
//! ```text
//! declarations from the node ─┐
//!                             ├─▶ Services ─▶ one Supervisor, with its task and log, per name
//! /etc/atoll/services/*.json ─┘
//! ```

mod files;
mod log;
mod log_times;
mod process;
pub mod routes;
mod saved_logs;
mod supervisor;

use std::collections::BTreeMap;
use std::sync::Arc;

use atoll_api::daemon::Identity;
use atoll_api::services::{DeclaredServices, Service, ServiceSource, ServiceSpec};
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::watch;

use crate::sandbox::Sandbox;
use saved_logs::SavedLogs;
use supervisor::Supervisor;

/// The variables that differ between a sandbox and its fork. Services keep running when only these change.
const SANDBOX_IDENTIFIERS: [&str; 2] = ["DAYTONA_SANDBOX_ID", "ATOLL_SANDBOX_NAME"];

#[derive(Clone, PartialEq, Eq)]
struct Definition {
    source: ServiceSource,
    /// The error explains why the service's file is invalid.
    spec: Result<ServiceSpec, String>,
}

/// Returns the sandbox with its current user and environment, or `None` if the daemon is stopping.
pub type CurrentSandbox = Arc<dyn Fn() -> Option<Arc<Sandbox>> + Send + Sync>;

#[derive(Default)]
pub struct Services {
    declared: watch::Sender<DeclaredServices>,
    inner: Mutex<Inner>,
}

#[derive(Default)]
struct Inner {
    /// No process is started while this is unset.
    current_sandbox: Option<CurrentSandbox>,
    files: BTreeMap<String, Definition>,
    /// Includes removed services until their processes have exited, so that a name never runs twice.
    supervisors: BTreeMap<String, Arc<Supervisor>>,
}

impl Services {
    /// Starts the declared services and those in the sandbox's files.
    pub async fn start(
        self: &Arc<Self>,
        sandbox: &Sandbox,
        current_sandbox: CurrentSandbox,
        declared: DeclaredServices,
    ) {
        self.lock().current_sandbox = Some(current_sandbox);
        self.declared.send_replace(declared);
        let files = files::read_all(sandbox).await;
        self.lock().files = files;
        self.reconcile();
        // The runtime is single-threaded, so no service has written to its log yet.
        if let Err(error) = SavedLogs::beside(sandbox.etc_dir()).restore(self.logs()) {
            tracing::warn!(%error, "cannot remove the saved service logs");
        }
    }

    /// Prevents restarts while the sandbox shuts down.
    pub fn stop_supervising(&self) {
        self.lock().current_sandbox = None;
    }

    /// Saves the logs for the sandbox's next start.
    pub fn save_logs(&self, sandbox: &Sandbox) {
        for (name, log) in self.logs() {
            log.note("the sandbox stopped");
            if let Err(error) = SavedLogs::beside(sandbox.etc_dir()).save(&name, &log) {
                tracing::warn!(%error, service = %name, "cannot save the service's log");
            }
        }
    }

    /// Applies new declarations, and restarts all services if the new identity requires it.
    pub fn update(self: &Arc<Self>, before: &Identity, after: &Identity) {
        self.declared.send_replace(after.services.clone());
        self.reconcile();
        if needs_restart(before, after) {
            self.list().iter().for_each(|supervisor| supervisor.restart());
        }
    }

    /// Rereads one service's file, which may have been added, changed or removed.
    async fn reload(self: &Arc<Self>, sandbox: &Sandbox, name: &str) {
        let mut files = files::read_all(sandbox).await;
        {
            // Dropping all removed files keeps the number of services within the limit.
            let mut inner = self.lock();
            inner.files.retain(|name, _| files.contains_key(name));
            inner.files.extend(files.remove_entry(name));
        }
        self.reconcile();
    }

    fn reconcile(self: &Arc<Self>) {
        let mut inner = self.lock();
        let mut desired = inner.files.clone();
        for (name, spec) in &self.declared.borrow().specs {
            desired.insert(name.clone(), Definition { source: ServiceSource::Api, spec: Ok(spec.clone()) });
        }
        for (name, supervisor) in &inner.supervisors {
            supervisor.define(desired.remove(name));
        }
        for (name, definition) in desired {
            let (services, supervisor) = (self.clone(), Arc::new(Supervisor::new(&name, definition)));
            inner.supervisors.insert(name.clone(), supervisor.clone());
            // The task exits when the service is removed. The runtime is single-threaded, so the service
            // cannot be redefined between these two statements.
            tokio::spawn(async move {
                supervisor.run(&services).await;
                services.lock().supervisors.remove(&name);
            });
        }
    }

    fn list(&self) -> Vec<Arc<Supervisor>> {
        self.lock().supervisors.values().filter(|supervisor| !supervisor.is_removed()).cloned().collect()
    }

    /// Returns the status of every service, followed by the files that declare none.
    fn statuses(&self, sandbox: &Sandbox) -> Vec<Service> {
        let ignored = files::ignored(sandbox.etc_dir(), |name| self.lock().files.contains_key(name));
        self.list().iter().map(|supervisor| supervisor.status()).chain(ignored).collect()
    }

    fn logs(&self) -> Vec<(String, Arc<log::Log>)> {
        self.list().iter().map(|supervisor| (supervisor.status().name, supervisor.log.clone())).collect()
    }

    fn find(&self, name: &str) -> Option<Arc<Supervisor>> {
        self.lock().supervisors.get(name).filter(|supervisor| !supervisor.is_removed()).cloned()
    }

    fn sandbox(&self) -> Option<Arc<Sandbox>> {
        let current_sandbox = self.lock().current_sandbox.clone()?;
        current_sandbox()
    }

    fn lock(&self) -> MutexGuard<'_, Inner> {
        self.inner.lock()
    }
}

/// Returns whether the user or the environment has changed, or there is a new CA, which programs load only at
/// startup. The root certificates are ignored, because they may differ after a move to another node.
fn needs_restart(before: &Identity, after: &Identity) -> bool {
    let is_relevant = |(name, _): &(&String, &String)| !SANDBOX_IDENTIFIERS.contains(&name.as_str());
    let old_ca = before.trust.as_ref().map(|trust| &trust.authority_pem);
    before.user != after.user
        || before.env.iter().filter(is_relevant).ne(after.env.iter().filter(is_relevant))
        || after.trust.as_ref().is_some_and(|trust| Some(&trust.authority_pem) != old_ca)
}

#[cfg(test)]
mod tests {
    use atoll_api::daemon::Trust;

    use super::*;

    #[test]
    fn services_restart_to_trust_a_new_ca() {
        let plain =
            Identity { user: "root".into(), env: BTreeMap::new(), trust: None, services: Default::default() };
        let trusting = |ca: &str, roots: &str| Identity {
            trust: Some(Trust { authority_pem: ca.into(), roots_pem: roots.into() }),
            ..plain.clone()
        };
        let parent = trusting("parent", "roots");

        assert!(needs_restart(&plain, &parent));
        assert!(needs_restart(&parent, &trusting("fork", "roots")));
        assert!(!needs_restart(&parent, &trusting("parent", "other roots")));
        assert!(!needs_restart(&parent, &plain));
    }
}
