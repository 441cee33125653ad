//! The table of this host's sandboxes.

use std::collections::HashMap;
use std::ops::{Deref, DerefMut};
use std::sync::Arc;

use crate::embedded::sandbox::Sandbox;
use crate::runtime::Incarnation;

pub(super) type SandboxList = Arc<[(Incarnation, Arc<Sandbox>)]>;

/// A map that caches the list of its entries, which background tasks request several times per second. Any
/// mutable access invalidates the list.
#[derive(Default)]
pub(super) struct SandboxTable {
    entries: HashMap<Incarnation, Arc<Sandbox>>,
    list: Option<SandboxList>,
}

impl SandboxTable {
    pub(super) fn list(&mut self) -> SandboxList {
        let entries = self.entries.iter().map(|(incarnation, sandbox)| (*incarnation, sandbox.clone()));
        self.list.get_or_insert_with(|| entries.collect()).clone()
    }
}

impl Deref for SandboxTable {
    type Target = HashMap<Incarnation, Arc<Sandbox>>;

    fn deref(&self) -> &Self::Target {
        &self.entries
    }
}

impl DerefMut for SandboxTable {
    fn deref_mut(&mut self) -> &mut Self::Target {
        self.list = None;
        &mut self.entries
    }
}
