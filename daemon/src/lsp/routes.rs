//! HTTP handlers for `/lsp/…`.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::Json;
use axum::extract::State;
use axum::http::StatusCode;
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::connection::CallError;
use super::responses::{AnyCompletions, AnySymbol, Completions, Position, Symbol, completions, symbols};
use super::server::Server;
use super::{Key, Language, LspError, LspState, project, uri};
use crate::files::parse_path;
use crate::http::errors::{ApiError, JsonBody, Params};

type Reply<T> = Result<T, ApiError>;

/// Maximum number of files to query if the server does not support workspace symbols.
const FILES_MAX: usize = 500;
/// Time limit for that file-by-file search.
const SEARCH_TIMEOUT: Duration = Duration::from_secs(25);
/// Maximum number of symbols per response.
const SYMBOLS_MAX: usize = 2000;

impl From<LspError> for ApiError {
    fn from(error: LspError) -> ApiError {
        let message = error.to_string();
        match error {
            LspError::NotStarted(..) | LspError::Ended(_) | LspError::Call(CallError::Ended) => {
                ApiError::lsp_not_initialized(message)
            }
            LspError::TooMany | LspError::Call(CallError::Busy) => ApiError::conflict(message),
            LspError::Unreadable(error, path) => ApiError::from_io(&error, &path),
            LspError::TooLarge(..) => ApiError::too_large(message),
            LspError::Call(CallError::Timeout(_)) => ApiError::request_timeout(message),
            LspError::Missing(..)
            | LspError::StartFailed(_)
            | LspError::Call(CallError::Rpc(_) | CallError::Malformed(_)) => ApiError::unprocessable(message),
        }
    }
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ServerRequest {
    language_id: String,
    path_to_project: String,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct DocumentRequest {
    language_id: String,
    path_to_project: String,
    uri: String,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct CompletionRequest {
    language_id: String,
    path_to_project: String,
    uri: String,
    position: Position,
    context: Option<CompletionContext>,
}

#[derive(Deserialize, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct CompletionContext {
    trigger_kind: u32,
    #[serde(skip_serializing_if = "Option::is_none")]
    trigger_character: Option<String>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct SymbolsQuery {
    language_id: String,
    path_to_project: String,
    query: String,
}

pub async fn start(
    State(state): State<Arc<LspState>>,
    JsonBody(request): JsonBody<ServerRequest>,
) -> Reply<StatusCode> {
    let key = key(&state, &request.language_id, &request.path_to_project)?;
    let project = key.project.clone();
    let is_dir =
        state.sandbox.workers.run(move || std::fs::metadata(project).map(|data| data.is_dir())).await;
    let display_path = key.project.display().to_string();
    if !is_dir.map_err(|error| ApiError::from_io(&error, &display_path))? {
        return Err(ApiError::invalid_path(format!("pathToProject is not a directory: {display_path}")));
    }
    state.servers.start(&key, &state.sandbox).await?;
    Ok(StatusCode::OK)
}

pub async fn stop(
    State(state): State<Arc<LspState>>,
    JsonBody(request): JsonBody<ServerRequest>,
) -> Reply<StatusCode> {
    let key = key(&state, &request.language_id, &request.path_to_project)?;
    state.servers.stop(&key).await?;
    Ok(StatusCode::OK)
}

pub async fn did_open(
    State(state): State<Arc<LspState>>,
    JsonBody(request): JsonBody<DocumentRequest>,
) -> Reply<StatusCode> {
    let (server, path) = find(&state, &request).await?;
    server.open(&path, &state.sandbox.workers).await?;
    Ok(StatusCode::OK)
}

pub async fn did_close(
    State(state): State<Arc<LspState>>,
    JsonBody(request): JsonBody<DocumentRequest>,
) -> Reply<StatusCode> {
    let (server, path) = find(&state, &request).await?;
    server.close(&path).await?;
    Ok(StatusCode::OK)
}

pub async fn complete(
    State(state): State<Arc<LspState>>,
    JsonBody(request): JsonBody<CompletionRequest>,
) -> Reply<Json<Completions>> {
    if request.context.as_ref().is_some_and(|context| !(1..=3).contains(&context.trigger_kind)) {
        return Err(ApiError::bad_request("context.triggerKind must be 1, 2 or 3"));
    }
    let CompletionRequest { language_id, path_to_project, uri, position, context } = request;
    let document = DocumentRequest { language_id, path_to_project, uri };
    let (server, path) = find(&state, &document).await?;
    let uri = server.open(&path, &state.sandbox.workers).await?;
    let mut params = json!({ "textDocument": { "uri": uri }, "position": position });
    if let Some(context) = context {
        params["context"] = json!(context);
    }
    let response: Option<AnyCompletions> = server.request("textDocument/completion", params).await?;
    Ok(Json(completions(response)))
}

pub async fn document_symbols(
    State(state): State<Arc<LspState>>,
    Params(query): Params<DocumentRequest>,
) -> Reply<Json<Vec<Symbol>>> {
    let (server, path) = find(&state, &query).await?;
    let uri = server.open(&path, &state.sandbox.workers).await?;
    Ok(Json(symbols_in(&server, &uri).await?))
}

pub async fn workspace_symbols(
    State(state): State<Arc<LspState>>,
    Params(query): Params<SymbolsQuery>,
) -> Reply<Json<Vec<Symbol>>> {
    let key = key(&state, &query.language_id, &query.path_to_project)?;
    let server = state.servers.find(&key).await?;
    let mut found = if server.supports_workspace_symbols() {
        // The server discovers a project through its open documents.
        if !server.has_open_documents().await
            && let Some(first) = sources(&state, &key, 1).await.first()
        {
            server.open(first, &state.sandbox.workers).await?;
        }
        let response: Option<Vec<AnySymbol>> =
            server.request("workspace/symbol", json!({ "query": query.query })).await?;
        symbols(response, "")
    } else {
        let files = sources(&state, &key, FILES_MAX).await;
        search(&server, &files, &query.query).await?
    };
    found.truncate(SYMBOLS_MAX);
    Ok(Json(found))
}

/// Searches file by file, for servers that support only document symbols.
async fn search(server: &Server, files: &[PathBuf], query: &str) -> Reply<Vec<Symbol>> {
    let deadline = Instant::now() + SEARCH_TIMEOUT;
    let query = query.to_lowercase();
    let mut found = Vec::new();
    for file in files {
        if Instant::now() > deadline || found.len() >= SYMBOLS_MAX {
            break;
        }
        let symbols = match symbols_in(server, &uri::from_path(file)).await {
            Ok(symbols) => symbols,
            // Skip a file that the server cannot process.
            Err(LspError::Call(CallError::Rpc(_))) => continue,
            Err(error) => return Err(error.into()),
        };
        found.extend(symbols.into_iter().filter(|symbol| symbol.name.to_lowercase().contains(&query)));
    }
    Ok(found)
}

async fn symbols_in(server: &Server, uri: &str) -> Result<Vec<Symbol>, LspError> {
    let params = json!({ "textDocument": { "uri": uri } });
    let response: Option<Vec<AnySymbol>> = server.request("textDocument/documentSymbol", params).await?;
    Ok(symbols(response, uri))
}

async fn sources(state: &LspState, key: &Key, files_max: usize) -> Vec<PathBuf> {
    let (project, extensions) = (key.project.clone(), key.language.extensions());
    state.sandbox.workers.run(move || project::sources(&project, extensions, files_max)).await
}

async fn find(state: &LspState, request: &DocumentRequest) -> Reply<(Arc<Server>, PathBuf)> {
    let key = key(state, &request.language_id, &request.path_to_project)?;
    let in_project = uri::parse(&request.uri, &key.project)?;
    let in_work_dir = uri::parse(&request.uri, &state.sandbox.work_dir)?;
    // Clients also send paths that are relative to the working directory, like the project's own path.
    let choose = move || if !in_project.exists() && in_work_dir.exists() { in_work_dir } else { in_project };
    let path = state.sandbox.workers.run(choose).await;
    Ok((state.servers.find(&key).await?, path))
}

fn key(state: &LspState, language: &str, project: &str) -> Reply<Key> {
    let language = Language::parse(language)
        .ok_or_else(|| ApiError::bad_request("languageId must be python, typescript or javascript"))?;
    Ok(Key { language, project: uri::normalize(&parse_path(&state.sandbox, project)?) })
}
