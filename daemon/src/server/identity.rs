//! Lets the owning node change the sandbox's user, environment and secret. A warm pool sandbox gets its
//! identity when it is claimed. A fork that resumes from its parent's memory inherits the parent's daemon, so
//! it first gets a new secret.
//!
//! ```text
//! ATOLL/1 ─▶ Role::Client: the toolbox, as the current user
//! OWNER/1 ─▶ Role::Owner:  POST /identity ─▶ replaces the toolbox's user and environment
//!                          POST /secret   ─▶ replaces the secret for new connections
//!                          GET /incidents ─▶ lists OOM kills and service exits
//! ```

use std::sync::Arc;

use atoll_api::daemon::{IDENTITY_PATH, Identity, NewSecret, SECRET_PATH};
use atoll_api::incidents::INCIDENTS_PATH;
use axum::Router;
use axum::extract::State;
use axum::http::StatusCode;
use axum::routing::{get, post};
use parking_lot::{Mutex, MutexGuard};

use super::features::States;
use super::router;
use super::secret::{Role, Secret};
use crate::ca_trust;
use crate::child::environment::Variables;
use crate::http::errors::JsonBody;
use crate::sandbox::{IdentityError, Sandbox};
use crate::sys::accounts::{Accounts, AccountsVersion};
use crate::sys::hostname;

pub struct Routers {
    toolbox: Arc<Mutex<Toolbox>>,
    owner: Router,
}

struct Toolbox {
    identity: Identity,

    states: States,
    router: Router,
    /// The version of the account files that `states` reflects.
    accounts: AccountsVersion,
}

impl Toolbox {
    fn new(states: States, identity: Identity) -> Toolbox {
        let router = router::router(&states);
        Toolbox { identity, states, router, accounts: AccountsVersion::default() }
    }

    fn states_for(&self, sandbox: Sandbox) -> States {
        States { sandbox: Arc::new(sandbox), features: self.states.features.clone() }
    }

    /// Applies changes of the user's groups, home and shell to later requests, as `docker exec` does.
    fn reload_account(&mut self) -> std::io::Result<()> {
        let version = self.states.sandbox.accounts_version();
        if version != self.accounts
            && let Some(sandbox) = self.states.sandbox.with_reloaded_account(&self.identity.user)?
        {
            self.states = self.states_for(sandbox);
            self.router = router::router(&self.states);
        }
        self.accounts = version;
        Ok(())
    }
}

impl Routers {
    pub fn new(states: States, identity: Identity, secret: Arc<Secret>) -> Routers {
        let toolbox = Arc::new(Mutex::new(Toolbox::new(states, identity)));
        let renewal = Router::new().route(SECRET_PATH, post(set_secret)).with_state(secret);
        let owner = Router::new().route(IDENTITY_PATH, post(set_identity)).with_state(toolbox.clone());
        let owner = owner.merge(renewal).route(INCIDENTS_PATH, get(super::info::incidents));
        let owner =
            owner.route(atoll_api::idle::WORK_PATH, get(crate::work::show).with_state(Arc::default()));
        Routers { toolbox, owner }
    }

    fn toolbox(&self) -> MutexGuard<'_, Toolbox> {
        let mut toolbox = self.toolbox.lock();
        if let Err(error) = toolbox.reload_account() {
            tracing::warn!(%error, "cannot apply the changed account; the next request retries");
        }
        toolbox
    }

    /// Returns the state for the current identity.
    pub fn states(&self) -> States {
        self.toolbox().states.clone()
    }

    /// Returns the current router. This is called per request, so open connections see identity changes.
    pub fn router(&self, role: Role) -> Router {
        match role {
            Role::Client => self.toolbox().router.clone(),
            Role::Owner => self.owner.clone(),
        }
    }
}

/// Installs the sandbox's CA, and returns the identity's variables together with those for the CA.
pub fn variables(identity: &Identity, accounts: &Accounts) -> Variables {
    let mut variables = identity.env.clone();
    if let Some(trust) = &identity.trust {
        let users: Vec<_> =
            [&identity.user, "0"].into_iter().flat_map(|user| accounts.resolve(user)).collect();
        variables.extend(ca_trust::install(trust, &identity.env, &users));
    }
    variables
}

async fn set_secret(
    State(secret): State<Arc<Secret>>,
    JsonBody(NewSecret { secret: text }): JsonBody<NewSecret>,
) -> (StatusCode, String) {
    if let Err(error) = hostname::refresh() {
        tracing::warn!(%error, "the fork keeps its parent's host name");
    }
    match secret.replace(&text) {
        true => (StatusCode::OK, String::new()),
        false => (StatusCode::UNPROCESSABLE_ENTITY, "the secret must be 64 hex digits".to_owned()),
    }
}

/// Applies an identity. Repeating the current one is a no-op, which preserves changes from `POST /env`.
async fn set_identity(
    State(toolbox): State<Arc<Mutex<Toolbox>>>,
    JsonBody(identity): JsonBody<Identity>,
) -> (StatusCode, String) {
    let mut toolbox = toolbox.lock();
    // Services start on other tasks, which see the new identity because this function does not yield.
    toolbox.states.features.services.update(&toolbox.identity, &identity);
    toolbox.identity.services.clone_from(&identity.services);
    if toolbox.identity == identity {
        return (StatusCode::OK, String::new());
    }
    let variables = variables(&identity, &toolbox.states.sandbox.accounts());
    if toolbox.identity.user == identity.user {
        toolbox.states.sandbox.environment.replace_sandbox_variables(&variables);
        toolbox.identity = identity;
        return (StatusCode::OK, String::new());
    }
    match toolbox.states.sandbox.with_identity(&identity.user, &variables) {
        Ok(sandbox) => {
            let states = toolbox.states_for(sandbox);
            tracing::info!(user = identity.user, "the sandbox has a new identity");
            *toolbox = Toolbox::new(states, identity);
            (StatusCode::OK, String::new())
        }
        Err(error @ IdentityError::Account(_)) => (StatusCode::UNPROCESSABLE_ENTITY, error.to_string()),
        Err(error @ IdentityError::Workers(_)) => (StatusCode::INTERNAL_SERVER_ERROR, error.to_string()),
    }
}
