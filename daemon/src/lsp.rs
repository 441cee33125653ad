//! Language servers (`/lsp/…`). One server runs per language and project, and persists between requests.
//!
//! A server is ready once it responds to `initialize`, and is removed if it exits or times out before that.
//! Stopping it sends `shutdown` and `exit`, then kills it. If a ready server crashes, the next request
//! reports the reason and removes it.

mod connection;
mod framing;
mod project;
mod responses;
pub mod routes;
mod server;
mod uri;

use std::collections::HashMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::{Mutex, MutexGuard};
use serde_json::{Value, json};

use crate::sandbox::Sandbox;
use connection::CallError;
use server::Server;

/// Each server uses at least 100 MB, and at times a full CPU.
const SERVERS_MAX: usize = 8;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Language {
    Python,
    Typescript,
    Javascript,
}

#[derive(Debug, thiserror::Error)]
pub enum LspError {
    /// The client must start the server first.
    #[error("no language server for {0} in {1}: start it with POST /lsp/start")]
    NotStarted(&'static str, String),
    #[error("the language server has ended ({0}); start it again with POST /lsp/start")]
    Ended(String),
    #[error("a sandbox can run at most {SERVERS_MAX} language servers; stop one with POST /lsp/stop")]
    TooMany,
    #[error("{1}: {0}")]
    Unreadable(std::io::Error, String),
    #[error("{0} exceeds the document size limit of {1} bytes")]
    TooLarge(String, u64),
    /// The image lacks the server program.
    #[error("{0} is not in the sandbox's PATH; install it, for example with: {1}")]
    Missing(&'static str, &'static str),
    #[error("{0}")]
    StartFailed(String),
    #[error("{0}")]
    Call(#[from] CallError),
}

impl Language {
    const ALL: [Language; 3] = [Language::Python, Language::Typescript, Language::Javascript];

    pub fn parse(id: &str) -> Option<Language> {
        Language::ALL.into_iter().find(|language| language.id() == id)
    }

    pub fn id(self) -> &'static str {
        match self {
            Language::Python => "python",
            Language::Typescript => "typescript",
            Language::Javascript => "javascript",
        }
    }

    /// Returns a file's language ID, which tells the server whether it contains types or JSX.
    fn id_for_file(self, path: &Path) -> &'static str {
        match (self, path.extension().and_then(|extension| extension.to_str())) {
            (Language::Python, _) => "python",
            (_, Some("tsx")) => "typescriptreact",
            (_, Some("jsx")) => "javascriptreact",
            (_, Some("ts" | "mts" | "cts")) => "typescript",
            (_, Some("js" | "mjs" | "cjs")) => "javascript",
            (language, _) => language.id(),
        }
    }

    fn program(self) -> (&'static [&'static str], &'static [&'static str]) {
        match self {
            Language::Python => (&["pylsp"], &[]),
            Language::Typescript | Language::Javascript => (&["typescript-language-server"], &["--stdio"]),
        }
    }

    fn install_command(self) -> &'static str {
        match self {
            Language::Python => "pip install python-lsp-server",
            Language::Typescript | Language::Javascript => {
                "npm install -g typescript typescript-language-server"
            }
        }
    }

    /// Returns initialization options that select one process instead of two and disable automatic downloads.
    fn options(self) -> Value {
        match self {
            Language::Python => Value::Null,
            Language::Typescript | Language::Javascript => json!({
                "hostInfo": "atoll",
                "disableAutomaticTypingAcquisition": true,
                "tsserver": { "useSyntaxServer": "never" },
            }),
        }
    }

    fn extensions(self) -> &'static [&'static str] {
        match self {
            Language::Python => &["py", "pyi"],
            Language::Typescript => &["ts", "tsx", "mts", "cts"],
            Language::Javascript => &["js", "jsx", "mjs", "cjs"],
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
struct Key {
    language: Language,
    project: PathBuf,
}

impl Key {
    fn not_started(&self) -> LspError {
        LspError::NotStarted(self.language.id(), self.project.display().to_string())
    }
}

/// The state of the `/lsp/…` routes.
pub struct LspState {
    pub sandbox: Arc<Sandbox>,
    pub servers: Arc<LanguageServers>,
}

/// Locked while the server starts, so that concurrent requests wait for it.
type Slot = tokio::sync::Mutex<Option<Arc<Server>>>;
type SlotGuard = tokio::sync::OwnedMutexGuard<Option<Arc<Server>>>;

#[derive(Default)]
pub struct LanguageServers {
    slots: Mutex<HashMap<Key, Arc<Slot>>>,
}

impl LanguageServers {
    /// Starts a server, unless it is already running.
    async fn start(&self, key: &Key, sandbox: &Sandbox) -> Result<(), LspError> {
        let (slot, mut guard) = self.lock_slot(key).await?;
        if guard.as_ref().is_some_and(|server| !server.has_exited()) {
            return Ok(());
        }
        *guard = None;
        let started = launch(key, sandbox).await;
        match started {
            Ok(server) => *guard = Some(Arc::new(server)),
            Err(error) => {
                self.remove_slot(key, &slot);
                return Err(error);
            }
        }
        Ok(())
    }

    /// Locks the key's slot. Retries if a stop or a failed start removed the slot during the wait, because no
    /// request could find a server in it.
    async fn lock_slot(&self, key: &Key) -> Result<(Arc<Slot>, SlotGuard), LspError> {
        loop {
            let slot = self.slot_for(key)?;
            let guard = slot.clone().lock_owned().await;
            if self.lock().get(key).is_some_and(|current| Arc::ptr_eq(current, &slot)) {
                return Ok((slot, guard));
            }
        }
    }

    fn slot_for(&self, key: &Key) -> Result<Arc<Slot>, LspError> {
        let mut slots = self.lock();
        if let Some(slot) = slots.get(key) {
            return Ok(slot.clone());
        }
        // Evict exited servers. A slot whose server is starting has another reference and is kept.
        slots.retain(|_, slot| {
            Arc::strong_count(slot) > 1
                || slot
                    .try_lock()
                    .map_or(true, |server| server.as_ref().is_some_and(|server| !server.has_exited()))
        });
        if slots.len() >= SERVERS_MAX {
            return Err(LspError::TooMany);
        }
        let slot = Arc::<Slot>::default();
        slots.insert(key.clone(), slot.clone());
        Ok(slot)
    }

    /// Returns a running server. If it has crashed, the first caller gets the reason and later ones get
    /// `NotStarted`.
    async fn find(&self, key: &Key) -> Result<Arc<Server>, LspError> {
        let slot = self.lock().get(key).cloned().ok_or_else(|| key.not_started())?;
        let mut guard = slot.lock().await;
        let server = guard.clone().ok_or_else(|| key.not_started())?;
        if server.has_exited() {
            *guard = None;
            self.remove_slot(key, &slot);
            return Err(LspError::Ended(server.exit_reason().await));
        }
        Ok(server)
    }

    async fn stop(&self, key: &Key) -> Result<(), LspError> {
        let slot = self.lock().get(key).cloned().ok_or_else(|| key.not_started())?;
        let mut guard = slot.lock().await;
        let server = guard.take().ok_or_else(|| key.not_started())?;
        server.stop().await;
        self.remove_slot(key, &slot);
        Ok(())
    }

    fn remove_slot(&self, key: &Key, slot: &Arc<Slot>) {
        let mut slots = self.lock();
        // The slot may have been replaced in the meantime.
        if slots.get(key).is_some_and(|current| Arc::ptr_eq(current, slot)) {
            slots.remove(key);
        }
    }

    fn lock(&self) -> MutexGuard<'_, HashMap<Key, Arc<Slot>>> {
        self.slots.lock()
    }
}

async fn launch(key: &Key, sandbox: &Sandbox) -> Result<Server, LspError> {
    let env = sandbox.environment.current();
    let (names, args) = key.language.program();
    let found = sandbox.first_in_path(&env, names).await;
    let (_, program) = found.ok_or(LspError::Missing(names[0], key.language.install_command()))?;
    let launch = crate::child::launch::Launch {
        program,
        arg0: None,
        args: args.iter().map(|arg| (*arg).to_owned()).collect(),
        env,
        cwd: key.project.clone(),
    };
    Server::start(&sandbox.launcher, launch, key.language, &key.project).await
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    #[tokio::test]
    async fn start_that_waited_for_a_stop_gets_a_registered_slot() {
        let servers = LanguageServers::default();
        let key = Key { language: Language::Python, project: "/p".into() };
        let (stopping, guard) = servers.lock_slot(&key).await.unwrap();
        let mut start = std::pin::pin!(servers.lock_slot(&key));
        assert!(start.as_mut().now_or_never().is_none());

        servers.remove_slot(&key, &stopping);
        drop(guard);

        let (slot, _guard) = start.await.unwrap();
        assert!(Arc::ptr_eq(&slot, &servers.lock()[&key]));
    }
}
