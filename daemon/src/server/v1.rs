//! The route table of toolbox API v1.

use std::sync::Arc;

use axum::Router;
use axum::extract::Request;
use axum::routing::{MethodRouter, any, delete, get, post};
use tower_service::Service;

use super::features::States;
use super::{info, ports, proxy};
use crate::exec::{interpreter, process, pty, session};
use crate::http::{errors, lazy};
use crate::{desktop, files, git, lsp, metrics};

/// Dispatches by path prefix to groups of routes, each of which is built on its first request.
pub fn service(states: &States) -> MethodRouter {
    let group = |routes: fn(&States) -> Router| {
        let states = states.clone();
        lazy::service(move || {
            routes(&states)
                .fallback(errors::unknown_route)
                .method_not_allowed_fallback(errors::unknown_method)
        })
    };
    let groups = Arc::new([
        ("/files", group(files)),
        ("/process/session", group(sessions)),
        ("/process/pty", group(terminals)),
        ("/process/interpreter", group(interpreters)),
        ("/git", group(git)),
        ("/lsp", group(language_servers)),
        ("/computeruse", group(|states| desktop::routes::router().with_state(states.desktop()))),
    ]);
    let default = Arc::new(group(general));
    any(move |request: Request| {
        let found = groups.iter().find(|(prefix, _)| request.uri().path().starts_with(*prefix));
        found.map_or(&*default, |(_, service)| service).clone().call(request)
    })
}

fn files(states: &States) -> Router {
    Router::new()
        .route("/files", get(files::routes::list).delete(files::routes::delete))
        .route("/files/info", get(files::routes::info))
        .route("/files/folder", post(files::routes::create_dir))
        .route("/files/move", post(files::routes::rename))
        .route("/files/permissions", post(files::routes::set_permissions))
        .route("/files/find", get(files::routes::find))
        .route("/files/search", get(files::routes::search))
        .route("/files/replace", post(files::routes::replace))
        .route("/files/download", get(files::routes::download))
        .route("/files/upload", post(files::routes::upload_for_older_clients))
        .route("/files/upload-v2", post(files::routes::upload))
        .route("/files/bulk-upload", post(files::routes::bulk_upload))
        .route("/files/bulk-download", post(files::routes::bulk_download))
        .route(
            "/files/{*path}",
            get(files::routes::get_tail).put(files::routes::put_tail).delete(files::routes::delete_tail),
        )
        .with_state(states.sandbox.clone())
}

fn sessions(states: &States) -> Router {
    Router::new()
        .route("/process/session", get(session::routes::list).post(session::routes::create))
        .route("/process/session/entrypoint/logs", get(session::routes::entrypoint_logs))
        .route(
            "/process/session/entrypoint",
            get(session::routes::show_entrypoint).delete(|state| async {
                session::routes::delete(state, axum::extract::Path(session::ENTRYPOINT.to_owned())).await
            }),
        )
        .route("/process/session/{session_id}", get(session::routes::show).delete(session::routes::delete))
        .route("/process/session/{session_id}/exec", post(session::routes::exec))
        .route("/process/session/{session_id}/command/{command_id}", get(session::routes::command))
        .route("/process/session/{session_id}/command/{command_id}/input", post(session::routes::input))
        .route("/process/session/{session_id}/command/{command_id}/logs", get(session::routes::logs))
        .with_state(states.sessions())
}

fn terminals(states: &States) -> Router {
    Router::new()
        .route("/process/pty", get(pty::routes::list).post(pty::routes::create))
        .route("/process/pty/create-connect", get(pty::routes::create_connect))
        .route("/process/pty/{session_id}", get(pty::routes::show).delete(pty::routes::delete))
        .route("/process/pty/{session_id}/resize", post(pty::routes::resize))
        .route("/process/pty/{session_id}/connect", get(pty::routes::connect))
        .with_state(states.terminals())
}

fn git(states: &States) -> Router {
    Router::new()
        .route("/git/clone", post(git::clone))
        .route("/git/init", post(git::changes::init))
        .route("/git/add", post(git::changes::add))
        .route("/git/commit", post(git::changes::commit))
        .route("/git/reset", post(git::changes::reset))
        .route("/git/restore", post(git::changes::restore))
        .route("/git/push", post(git::push))
        .route("/git/pull", post(git::pull))
        .route("/git/status", get(git::status))
        .route("/git/history", get(git::history))
        .route(
            "/git/branches",
            get(git::branches::list).post(git::branches::create).delete(git::branches::force_delete),
        )
        .route("/git/checkout", post(git::branches::checkout))
        .route("/git/remotes", get(git::remotes::list).post(git::remotes::add))
        .route("/git/config", get(git::config::show).post(git::config::set))
        .route("/git/config/user", post(git::config::set_user))
        .route("/git/credentials", post(git::config::store_credentials))
        .with_state(states.git())
}

fn interpreters(states: &States) -> Router {
    Router::new()
        .route(
            "/process/interpreter/context",
            get(interpreter::routes::list).post(interpreter::routes::create),
        )
        .route("/process/interpreter/context/{context_id}", delete(interpreter::routes::delete))
        .route("/process/interpreter/execute", get(interpreter::routes::execute))
        .with_state(states.interpreters())
}

fn language_servers(states: &States) -> Router {
    Router::new()
        .route("/lsp/start", post(lsp::routes::start))
        .route("/lsp/stop", post(lsp::routes::stop))
        .route("/lsp/did-open", post(lsp::routes::did_open))
        .route("/lsp/did-close", post(lsp::routes::did_close))
        .route("/lsp/completions", post(lsp::routes::complete))
        .route("/lsp/document-symbols", get(lsp::routes::document_symbols))
        .route("/lsp/workspacesymbols", get(lsp::routes::workspace_symbols))
        // The path that SDKs up to 0.110 use.
        .route("/lsp/workspace-symbols", get(lsp::routes::workspace_symbols))
        .with_state(states.language_servers())
}

fn general(states: &States) -> Router {
    let ports = Router::new()
        .route("/port", get(ports::list))
        .route("/port/{port}/in-use", get(ports::is_in_use))
        .with_state(states.features.ports);
    let proxy = Router::new()
        .route("/proxy/{port}", any(proxy::forward))
        .route("/proxy/{port}/", any(proxy::forward))
        .route("/proxy/{port}/{*path}", any(proxy::forward))
        .with_state(states.proxy());
    Router::new()
        .route("/version", get(info::version))
        .route("/work-dir", get(info::work_dir))
        .route("/user-home-dir", get(info::home_dir))
        .route("/project-dir", get(info::home_dir))
        .route("/init", post(info::init))
        .route("/env", post(info::update_env))
        .route("/system/metrics", get(metrics::show).with_state(states.features.metrics.clone()))
        .route("/process/execute", post(process::execute))
        .route("/process/code-run", post(process::code_run))
        .route("/process/code", post(process::code_run))
        .with_state(states.sandbox.clone())
        .merge(ports)
        .merge(proxy)
}
