//! The keys that sign and verify cookies and links. They can be rotated while the edge is running.

use std::sync::Arc;

use arc_swap::ArcSwap;
use atoll_api::file_link::SigningSecret;

use crate::policy::cookie::CookieKey;

/// A handle; clones share the keys.
#[derive(Debug, Clone)]
pub struct EdgeKeys(Arc<ArcSwap<(CookieKey, SigningSecret)>>);

impl EdgeKeys {
    pub(crate) fn new(cookie_key: CookieKey, signing_secret: SigningSecret) -> EdgeKeys {
        EdgeKeys(Arc::new(ArcSwap::from_pointee((cookie_key, signing_secret))))
    }

    /// Rotates the keys, which invalidates all existing cookies and links.
    pub fn replace(&self, cookie_key: CookieKey, signing_secret: SigningSecret) {
        self.0.store(Arc::new((cookie_key, signing_secret)));
    }

    pub(crate) fn cookie_key(&self) -> CookieKey {
        self.0.load().0.clone()
    }

    pub(crate) fn signing_secret(&self) -> SigningSecret {
        self.0.load().1.clone()
    }
}
