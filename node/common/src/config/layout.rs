//! The layout of a node's data directory.

use std::path::{Path, PathBuf};

use super::Config;

/// The paths inside `data_dir`.
#[derive(Debug, Clone)]
pub struct Layout {
    root: PathBuf,
}

impl Layout {
    pub fn root(&self) -> &Path {
        &self.root
    }
    pub fn identity_dir(&self) -> PathBuf {
        self.root.join("identity")
    }
    pub fn cluster_secret(&self) -> PathBuf {
        self.root.join("identity/cluster.secret")
    }
    /// The initial state that the bootstrap node proposes on its first start. Deleted afterwards.
    pub fn bootstrap_file(&self) -> PathBuf {
        self.root.join("founding.bin")
    }
    /// The seed peers to dial until the node has a replica of the cluster state.
    pub fn first_peers(&self) -> PathBuf {
        self.root.join("first-peers.json")
    }
    /// The cluster-wide settings that the node received when it joined.
    pub fn inherited_settings(&self) -> PathBuf {
        self.root.join("inherited.toml")
    }
    /// Exists if `runtime.denied_networks` defaults to the private networks.
    pub fn deny_private_marker(&self) -> PathBuf {
        self.root.join("deny-private-networks")
    }
    pub fn consensus_dir(&self) -> PathBuf {
        self.root.join("consensus")
    }
    pub fn runner_dir(&self) -> PathBuf {
        self.root.join("runner")
    }
    /// The image store. See `atoll_images::store`.
    pub fn store_dir(&self) -> PathBuf {
        self.root.join("store")
    }
    /// Build logs.
    pub fn builds_dir(&self) -> PathBuf {
        self.root.join("builds")
    }
    /// Files shared with build sandboxes, and the cached results of build steps.
    pub fn build_steps_dir(&self) -> PathBuf {
        self.root.join("build-steps")
    }
    pub fn audit_dir(&self) -> PathBuf {
        self.root().join("audit")
    }
    pub fn key_uses_file(&self) -> PathBuf {
        self.root.join("key-uses.json")
    }
    pub fn api_socket(&self) -> PathBuf {
        self.root.join("api.sock")
    }
    pub fn root_socket(&self) -> PathBuf {
        self.root.join(crate::local_access::ROOT_SOCKET)
    }
    pub fn ca_certificate(&self) -> PathBuf {
        self.root.join("ca.pem")
    }
    /// See [`Config::record_own_address`].
    pub fn own_address(&self) -> PathBuf {
        self.root.join("own-address")
    }
    pub fn pid_file(&self) -> PathBuf {
        self.root.join("node.pid")
    }
    pub fn lock_file(&self) -> PathBuf {
        self.root.join("node.lock")
    }
    /// Everything that `atoll node reset` deletes, apart from the identity.
    pub fn cluster_data(&self) -> Vec<PathBuf> {
        vec![
            self.bootstrap_file(),
            self.first_peers(),
            self.inherited_settings(),
            self.deny_private_marker(),
            self.consensus_dir(),
            self.runner_dir(),
            self.store_dir(),
            self.builds_dir(),
            self.build_steps_dir(),
            self.audit_dir(),
            self.key_uses_file(),
            self.api_socket(),
            self.root_socket(),
            self.ca_certificate(),
            self.own_address(),
            self.pid_file(),
        ]
    }
}

impl Config {
    pub fn layout(&self) -> Layout {
        Layout { root: self.data_dir.clone() }
    }
}
