//! The web terminal's embedded assets. The page loads no external resources.

use std::sync::Arc;

use axum::Router;
use axum::http::header;
use axum::response::IntoResponse;
use axum::routing::get;

use crate::exec::pty::PtyState;

const HTML: &str = "text/html; charset=utf-8";
const CSS: &str = "text/css; charset=utf-8";
const JS: &str = "text/javascript; charset=utf-8";

/// The path, content type and contents of each asset.
const PAGES: [(&str, &str, &str); 6] = [
    ("/", HTML, include_str!("page.html")),
    ("/page.css", CSS, include_str!("page.css")),
    ("/page.js", JS, include_str!("page.js")),
    ("/xterm.css", CSS, include_str!("xterm/xterm.css")),
    ("/xterm.js", JS, include_str!("xterm/xterm.js")),
    ("/addon-fit.js", JS, include_str!("xterm/addon-fit.js")),
];

/// Allows inline styles, because xterm.js creates its own style elements.
const POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self' 'unsafe-inline'; connect-src 'self'; \
                      img-src 'self' data:; base-uri 'none'; form-action 'none'";

pub fn routes() -> Router<Arc<PtyState>> {
    PAGES.into_iter().fold(Router::new(), |router, (path, content_type, text)| {
        router.route(path, get(move || std::future::ready(page(content_type, text))))
    })
}

fn page(content_type: &'static str, text: &'static str) -> impl IntoResponse {
    let headers = [
        (header::CONTENT_TYPE, content_type),
        (header::CONTENT_SECURITY_POLICY, POLICY),
        (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
        (header::CACHE_CONTROL, "no-cache"),
    ];
    (headers, text)
}
