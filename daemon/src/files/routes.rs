//! HTTP handlers for `/files…`.

use std::collections::BTreeMap;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use axum::Json;
use axum::body::Body;
use axum::extract::multipart::{Field, MultipartError};
use axum::extract::{FromRequest, Multipart, Path, Request, State};
use axum::http::{HeaderMap, HeaderValue, StatusCode, header};
use axum::response::{IntoResponse, Response};
use futures_util::stream::{self, BoxStream};
use futures_util::{StreamExt, TryStreamExt};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::custom_metadata::CustomMetadata;
use super::download::Download;
use super::glob::Glob;
use super::info::FileInfo;
use super::multipart::{Framing, filename};
use super::search::Match;
use super::tree::{self, Recursive};
use super::upload::Upload;
use super::walk::WalkOutcome;
use super::{PATH_BYTES_MAX, base_name, edit, is_root, listing, parse_mode, parse_path, parse_tail, search};
use crate::http::errors::{ApiError, JsonBody, Params, Verbatim, drain};
use crate::sandbox::Sandbox;
use crate::sys::workers::Workers;

/// Maximum number of files per bulk request.
pub const BULK_FILES_MAX: usize = 100_000;
/// Maximum number of errors in a bulk upload response.
const BULK_ERRORS_MAX: usize = 1000;
/// The response header that marks a search as truncated by its time or result limit.
pub const TRUNCATED: (&str, HeaderValue) = ("x-atoll-truncated", HeaderValue::from_static("true"));

type Reply<T> = Result<T, ApiError>;

#[derive(Deserialize)]
pub struct PathQuery {
    path: String,
}

#[derive(Deserialize)]
pub struct ListQuery {
    path: Option<String>,
    depth: Option<i64>,
}

pub async fn list(
    State(sandbox): State<Arc<Sandbox>>,
    Params(query): Params<ListQuery>,
) -> Reply<Json<Vec<FileInfo>>> {
    let depth = match query.depth {
        None => 1,
        Some(depth) if depth >= 1 => usize::try_from(depth).unwrap_or(usize::MAX).min(listing::DEPTH_MAX),
        Some(_) => return Err(ApiError::bad_request("depth must be at least 1")),
    };
    // Default to the working directory.
    let path = query.path.filter(|path| !path.is_empty()).unwrap_or_else(|| ".".into());
    list_dir(&sandbox, parse_path(&sandbox, &path)?, depth).await.map(Json)
}

/// Lists a directory with the full path of each entry, for API v2.
pub async fn list_with_paths(
    state: State<Arc<Sandbox>>,
    Params(query): Params<ListQuery>,
) -> Reply<Json<Vec<FileInfo>>> {
    let dir = state.resolve(query.path.as_deref().unwrap_or_default());
    let Json(mut entries) = list(state, Params(query)).await?;
    for file in &mut entries {
        file.path.get_or_insert_with(|| dir.join(&file.name).to_string_lossy().into_owned());
    }
    Ok(Json(entries))
}

pub async fn info_with_path(
    state: State<Arc<Sandbox>>,
    Params(query): Params<PathQuery>,
) -> Reply<Json<FileInfo>> {
    let path = state.resolve(&query.path).to_string_lossy().into_owned();
    let Json(mut file) = info(state, Params(query)).await?;
    file.path = Some(path);
    Ok(Json(file))
}

async fn list_dir(sandbox: &Sandbox, dir: PathBuf, depth: usize) -> Reply<Vec<FileInfo>> {
    let accounts = sandbox.accounts();
    run_file_op(sandbox, dir, move |dir| listing::list(dir, depth, &accounts)).await
}

pub async fn info(
    State(sandbox): State<Arc<Sandbox>>,
    Params(query): Params<PathQuery>,
) -> Reply<Json<FileInfo>> {
    let accounts = sandbox.accounts();
    let path = parse_path(&sandbox, &query.path)?;
    let info = run_file_op(&sandbox, path, move |path| {
        Ok(FileInfo::new(path, &std::fs::metadata(path)?, &accounts))
    })
    .await?;
    Ok(Json(info))
}

#[derive(Deserialize)]
pub struct DirectoryQuery {
    path: String,
    mode: Option<String>,
}

pub async fn create_dir(
    State(sandbox): State<Arc<Sandbox>>,
    Params(query): Params<DirectoryQuery>,
) -> Reply<StatusCode> {
    let mode = parse_mode(query.mode.as_deref().filter(|mode| !mode.is_empty()).unwrap_or("0755"))?;
    let path = parse_path(&sandbox, &query.path)?;
    run_file_op(&sandbox, path, move |path| tree::create_dir(path, mode)).await?;
    Ok(StatusCode::CREATED)
}

#[derive(Deserialize)]
pub struct DeleteQuery {
    path: String,
    recursive: Option<bool>,
}

pub async fn delete(
    State(sandbox): State<Arc<Sandbox>>,
    Params(query): Params<DeleteQuery>,
) -> Reply<StatusCode> {
    let recursive = if query.recursive == Some(true) { Recursive::Yes } else { Recursive::No };
    remove(&sandbox, parse_path(&sandbox, &query.path)?, recursive).await
}

async fn remove(sandbox: &Sandbox, path: PathBuf, recursive: Recursive) -> Reply<StatusCode> {
    if is_root(&path) {
        return Err(ApiError::invalid_path("the root directory can't be deleted"));
    }
    run_file_op(sandbox, path, move |path| {
        tree::remove(path, recursive).map_err(|error| match error.kind() {
            io::ErrorKind::IsADirectory => {
                io::Error::new(error.kind(), "deleting a directory requires recursive=true")
            }
            _ => error,
        })
    })
    .await?;
    Ok(StatusCode::NO_CONTENT)
}

#[derive(Deserialize)]
pub struct MoveQuery {
    source: String,
    destination: String,
}

pub async fn rename(
    State(sandbox): State<Arc<Sandbox>>,
    Params(query): Params<MoveQuery>,
) -> Reply<StatusCode> {
    let source = parse_path(&sandbox, &query.source)?;
    let destination = parse_path(&sandbox, &query.destination)?;
    let target = destination.clone();
    let moved = sandbox.workers.run(move || {
        // Check the source first, so that the error names the right path.
        std::fs::symlink_metadata(&source).map_err(|error| (error, source.clone()))?;
        tree::move_to(&source, &target).map_err(|error| (error, target.clone()))
    });
    moved.await.map_err(|(error, path)| ApiError::from_io(&error, &path.to_string_lossy()))?;
    Ok(StatusCode::OK)
}

#[derive(Deserialize)]
pub struct PermissionsQuery {
    path: String,
    mode: Option<String>,
    owner: Option<String>,
    group: Option<String>,
}

pub async fn set_permissions(
    State(sandbox): State<Arc<Sandbox>>,
    Params(query): Params<PermissionsQuery>,
) -> Reply<StatusCode> {
    let accounts = sandbox.accounts();
    let non_empty = |value: Option<String>| value.filter(|value| !value.is_empty());
    let mode = non_empty(query.mode).map(|mode| parse_mode(&mode)).transpose()?;
    let owner = non_empty(query.owner)
        .map(|owner| {
            accounts.uid_of(&owner).ok_or_else(|| ApiError::bad_request(format!("no user {owner:?}")))
        })
        .transpose()?;
    let group = non_empty(query.group)
        .map(|group| {
            accounts.gid_of(&group).ok_or_else(|| ApiError::bad_request(format!("no group {group:?}")))
        })
        .transpose()?;
    let path = parse_path(&sandbox, &query.path)?;
    run_file_op(&sandbox, path, move |path| {
        use std::os::unix::fs::{PermissionsExt, chown};
        std::fs::metadata(path)?;
        // Change the owner first, because that clears the setuid and setgid bits.
        if owner.is_some() || group.is_some() {
            chown(path, owner, group)?;
        }
        match mode {
            Some(mode) => std::fs::set_permissions(path, std::fs::Permissions::from_mode(mode)),
            None => Ok(()),
        }
    })
    .await?;
    Ok(StatusCode::OK)
}

#[derive(Deserialize)]
pub struct SearchQuery {
    path: String,
    pattern: String,
}

pub async fn find(
    State(sandbox): State<Arc<Sandbox>>,
    Params(query): Params<SearchQuery>,
) -> Reply<Response> {
    if query.pattern.is_empty() {
        return Err(ApiError::bad_request("pattern is empty"));
    }
    let path = parse_path(&sandbox, &query.path)?;
    let (matches, outcome): (Vec<Match>, _) = run_file_op(&sandbox, path, move |path| {
        std::fs::metadata(path)?;
        Ok(search::find_text(path, &query.pattern))
    })
    .await?;
    Ok(with_truncation_header(Json(matches), outcome))
}

pub async fn search(
    State(sandbox): State<Arc<Sandbox>>,
    Params(query): Params<SearchQuery>,
) -> Reply<Response> {
    let (files, outcome) = search_names(&sandbox, query).await?;
    Ok(with_truncation_header(Json(BTreeMap::from([("files", files)])), outcome))
}

/// The API v2 search. Its response requires a `skipped` list, which is always empty.
pub async fn search_with_skipped(
    State(sandbox): State<Arc<Sandbox>>,
    Params(query): Params<SearchQuery>,
) -> Reply<Response> {
    let (files, outcome) = search_names(&sandbox, query).await?;
    Ok(with_truncation_header(Json(BTreeMap::from([("files", files), ("skipped", Vec::new())])), outcome))
}

async fn search_names(sandbox: &Sandbox, query: SearchQuery) -> Reply<(Vec<String>, WalkOutcome)> {
    let glob = Glob::parse(&query.pattern).map_err(|error| ApiError::bad_request(error.to_string()))?;
    let path = parse_path(sandbox, &query.path)?;
    run_file_op(sandbox, path, move |path| {
        std::fs::metadata(path)?;
        Ok(search::find_names(path, &glob))
    })
    .await
}

fn with_truncation_header(found: impl IntoResponse, outcome: WalkOutcome) -> Response {
    let mut response = found.into_response();
    if outcome == WalkOutcome::Truncated {
        response.headers_mut().insert(TRUNCATED.0, TRUNCATED.1);
    }
    response
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ReplaceRequest {
    files: Vec<String>,
    pattern: String,
    new_value: String,
}

#[derive(Serialize)]
pub struct ReplaceResult {
    file: String,
    success: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    error: Option<String>,
}

pub async fn replace(
    State(sandbox): State<Arc<Sandbox>>,
    JsonBody(request): JsonBody<ReplaceRequest>,
) -> Reply<Json<Vec<ReplaceResult>>> {
    if request.pattern.is_empty() {
        return Err(ApiError::bad_request("pattern is empty"));
    }
    if request.files.len() > BULK_FILES_MAX {
        return Err(ApiError::bad_request(format!("a request can have at most {BULK_FILES_MAX} files")));
    }
    let (pattern, new_value) = (Arc::<str>::from(request.pattern), Arc::<str>::from(request.new_value));
    let mut results = Vec::with_capacity(request.files.len());
    for file in request.files {
        let replaced = match parse_path(&sandbox, &file) {
            Ok(path) => {
                let (pattern, new_value) = (pattern.clone(), new_value.clone());
                run_file_op(&sandbox, path, move |path| edit::replace(path, &pattern, &new_value)).await
            }
            Err(error) => Err(error),
        };
        let error = replaced.err().map(|error| error.to_string());
        results.push(ReplaceResult { file, success: error.is_none(), error });
    }
    Ok(Json(results))
}

pub async fn download(
    State(sandbox): State<Arc<Sandbox>>,
    Params(query): Params<PathQuery>,
) -> Reply<Response> {
    send(&sandbox.workers, parse_path(&sandbox, &query.path)?).await
}

pub async fn send(workers: &Workers, path: PathBuf) -> Reply<Response> {
    let name = base_name(&path);
    let display_path = path.to_string_lossy().into_owned();
    let download =
        Download::open(workers, path).await.map_err(|error| ApiError::from_io(&error, &display_path))?;
    let length = download.length;
    let mut response = Response::new(Body::from_stream(download.stream()));
    let headers = response.headers_mut();
    headers.insert(header::CONTENT_TYPE, HeaderValue::from_static("application/octet-stream"));
    if let Some(length) = length {
        headers.insert(header::CONTENT_LENGTH, length.into());
    }
    if let Ok(disposition) = HeaderValue::from_bytes(format!("attachment; {}", filename(&name)).as_bytes()) {
        headers.insert(header::CONTENT_DISPOSITION, disposition);
    }
    Ok(response)
}

#[derive(Serialize)]
pub struct Uploaded {
    name: String,
    path: String,
    r#type: &'static str,
}

impl Uploaded {
    pub fn new(path: String) -> Uploaded {
        Uploaded { name: path.rsplit('/').next().unwrap_or_default().to_owned(), path, r#type: "file" }
    }
}

pub async fn upload(
    State(sandbox): State<Arc<Sandbox>>,
    Params(query): Params<PathQuery>,
    request: Request,
) -> Reply<Json<Uploaded>> {
    let path = parse_path(&sandbox, &query.path)?;
    receive(&sandbox, path, request).await.map(Json)
}

/// Uploads a file and returns an empty body, as the Go client requires.
pub async fn upload_for_older_clients(
    State(sandbox): State<Arc<Sandbox>>,
    Params(query): Params<PathQuery>,
    request: Request,
) -> Reply<()> {
    let path = parse_path(&sandbox, &query.path)?;
    receive(&sandbox, path, request).await.map(drop)
}

/// Stores the `file` field of a multipart body, or else the raw body.
async fn receive(sandbox: &Sandbox, path: PathBuf, request: Request) -> Reply<Uploaded> {
    let display_path = path.to_string_lossy().into_owned();
    if !is_multipart(request.headers()) {
        let chunks = request.into_body().into_data_stream().map_err(|_| truncated_body());
        store(&sandbox.workers, path, &display_path, Box::pin(chunks)).await?;
    } else {
        let mut parts = multipart(request).await?;
        let field = loop {
            match parts.next_field().await.map_err(malformed_multipart)? {
                Some(field) if field.name() == Some("file") => break field,
                // Dropping a field skips it.
                Some(_) => {}
                None => return Err(ApiError::bad_request("no field named file")),
            }
        };
        store(&sandbox.workers, path, &display_path, Box::pin(field.map_err(malformed_multipart))).await?;
    }
    Ok(Uploaded::new(display_path))
}

async fn store(
    workers: &Workers,
    path: PathBuf,
    display_path: &str,
    chunks: BoxStream<'_, Result<bytes::Bytes, ApiError>>,
) -> Reply<u64> {
    store_with_metadata(workers, path, display_path, None, chunks).await
}

/// Like [`store`], but also replaces the file's metadata, if any is given.
pub async fn store_with_metadata(
    workers: &Workers,
    path: PathBuf,
    display_path: &str,
    metadata: Option<CustomMetadata>,
    mut chunks: BoxStream<'_, Result<bytes::Bytes, ApiError>>,
) -> Reply<u64> {
    let stored = async {
        let mut upload = Upload::begin(workers, path, metadata).await.map_err(UploadError::File)?;
        while let Some(chunk) = chunks.next().await {
            upload.write(&chunk.map_err(UploadError::Body)?).await.map_err(UploadError::File)?;
        }
        upload.commit().await.map_err(UploadError::File)
    };
    match stored.await {
        Ok(bytes) => Ok(bytes),
        Err(UploadError::Body(error)) => Err(error),
        Err(UploadError::File(error)) => {
            drain(&mut chunks).await;
            Err(ApiError::from_io(&error, display_path))
        }
    }
}

/// Creates or overwrites a file, and returns its length.
pub async fn write_text(sandbox: &Sandbox, path: &str, text: String) -> Reply<u64> {
    let body = stream::once(std::future::ready(Ok(bytes::Bytes::from(text)))).boxed();
    store(&sandbox.workers, parse_path(sandbox, path)?, path, body).await
}

enum UploadError {
    /// The file could not be written. The client may still be sending it.
    File(io::Error),
    /// The request body is truncated or malformed.
    Body(ApiError),
}

#[derive(Serialize)]
struct BulkUploaded {
    #[serde(skip_serializing_if = "Vec::is_empty")]
    errors: Vec<String>,
    files: Vec<BulkFile>,
}

#[derive(Serialize)]
struct BulkFile {
    path: String,
    bytes: u64,
}

/// Stores pairs of `files[N].path` and `files[N].file`, continuing after failures. The whole body is read
/// first, because a client that is still sending would see a reset instead of the response.
pub async fn bulk_upload(State(sandbox): State<Arc<Sandbox>>, request: Request) -> Reply<Response> {
    let result = receive_all(&sandbox, request).await?;
    let status = if result.errors.is_empty() { StatusCode::OK } else { StatusCode::BAD_REQUEST };
    let mut response = (status, Json(result)).into_response();
    response.extensions_mut().insert(Verbatim);
    Ok(response)
}

/// Like [`bulk_upload`], but responds with 200 even if some files failed.
pub async fn bulk_upload_partial(
    State(sandbox): State<Arc<Sandbox>>,
    request: Request,
) -> Reply<Json<Value>> {
    let BulkUploaded { errors, files } = receive_all(&sandbox, request).await?;
    Ok(Json(json!({ "errors": errors, "files": files })))
}

async fn receive_all(sandbox: &Sandbox, request: Request) -> Reply<BulkUploaded> {
    if !is_multipart(request.headers()) {
        return Err(ApiError::bad_request("the body is not multipart/form-data"));
    }
    let mut parts = multipart(request).await?;
    let mut paths: BTreeMap<usize, String> = BTreeMap::new();
    let mut result = BulkUploaded { errors: Vec::new(), files: Vec::new() };
    loop {
        let field = match parts.next_field().await {
            Ok(Some(field)) => field,
            Ok(None) => break,
            Err(error) => {
                result.errors.push(format!("malformed multipart body: {error}"));
                break;
            }
        };
        let received = match BulkField::parse(field.name().unwrap_or_default()) {
            Some(BulkField::Path(index)) => match read_path(field).await {
                Ok(_) if paths.len() >= BULK_FILES_MAX => {
                    Err(format!("a request can have at most {BULK_FILES_MAX} files"))
                }
                Ok(path) => {
                    paths.insert(index, path);
                    continue;
                }
                Err(error) => Err(format!("files[{index}].path: {error}")),
            },
            Some(BulkField::File(index)) => match paths.remove(&index) {
                Some(path) => receive_one(sandbox, &path, field).await,
                None => Err(format!("files[{index}].file: its path must come before it")),
            },
            // Skip unknown fields.
            None => continue,
        };
        match received {
            Ok(file) => result.files.push(file),
            Err(error) if result.errors.len() < BULK_ERRORS_MAX => result.errors.push(error),
            Err(_) => {}
        }
    }
    result
        .errors
        .extend(paths.values().take(BULK_ERRORS_MAX).map(|path| format!("{path}: no file was sent for it")));
    if result.errors.is_empty() && result.files.is_empty() {
        return Err(ApiError::bad_request("no files[N].path and files[N].file in the body"));
    }
    Ok(result)
}

enum BulkField {
    Path(usize),
    File(usize),
}

impl BulkField {
    fn parse(name: &str) -> Option<BulkField> {
        let (index, kind) = name.strip_prefix("files[")?.split_once("].")?;
        let index = index.parse().ok()?;
        match kind {
            "path" => Some(BulkField::Path(index)),
            "file" => Some(BulkField::File(index)),
            _ => None,
        }
    }
}

async fn read_path(mut field: Field<'_>) -> Result<String, String> {
    let mut bytes = Vec::new();
    while let Some(chunk) = field.chunk().await.map_err(|error| error.to_string())? {
        if bytes.len() + chunk.len() > PATH_BYTES_MAX {
            return Err("too long".into());
        }
        bytes.extend_from_slice(&chunk);
    }
    String::from_utf8(bytes).map_err(|_| "not UTF-8".into())
}

async fn receive_one(sandbox: &Sandbox, path: &str, field: Field<'_>) -> Result<BulkFile, String> {
    let chunks = Box::pin(field.map_err(malformed_multipart));
    let stored = match parse_path(sandbox, path) {
        Ok(target) => store(&sandbox.workers, target, path, chunks).await,
        Err(error) => Err(error),
    };
    stored.map(|bytes| BulkFile { path: path.to_owned(), bytes }).map_err(|error| {
        let text = error.to_string();
        // File system errors already include the path.
        if text.ends_with(path) { text } else { format!("{path}: {text}") }
    })
}

#[derive(Deserialize)]
pub struct BulkDownloadRequest {
    paths: Vec<String>,
}

pub async fn bulk_download(
    State(sandbox): State<Arc<Sandbox>>,
    JsonBody(request): JsonBody<BulkDownloadRequest>,
) -> Reply<Response> {
    if request.paths.is_empty() || request.paths.len() > BULK_FILES_MAX {
        return Err(ApiError::bad_request(format!("a request must have 1 to {BULK_FILES_MAX} paths")));
    }
    let framing = Arc::new(Framing::new());
    let content_type =
        HeaderValue::from_str(&framing.content_type()).expect("the content type is a valid header value");
    let end = stream::once(std::future::ready(Ok(framing.end().into())));
    // Files are opened lazily. A read error aborts the response without the closing boundary.
    let parts =
        stream::iter(request.paths).then(move |path| part(sandbox.clone(), framing.clone(), path)).flatten();
    let mut response = Response::new(Body::from_stream(parts.chain(end)));
    response.headers_mut().insert(header::CONTENT_TYPE, content_type);
    Ok(response)
}

async fn part(
    sandbox: Arc<Sandbox>,
    framing: Arc<Framing>,
    requested: String,
) -> BoxStream<'static, io::Result<bytes::Bytes>> {
    let opened = match parse_path(&sandbox, &requested) {
        Ok(path) => {
            let opened = Download::open(&sandbox.workers, path).await;
            opened.map_err(|error| ApiError::from_io(&error, &requested))
        }
        Err(error) => Err(error),
    };
    let chunk = |text: String| stream::once(std::future::ready(Ok(text.into())));
    let end = chunk(framing.part_end().to_owned());
    match opened {
        Ok(download) => {
            let head = framing.part("file", &requested, "application/octet-stream", download.length);
            chunk(head).chain(download.stream()).chain(end).boxed()
        }
        Err(error) => {
            // SDK 2 identifies the file by the error's `path`, and not by the part's header.
            let body = serde_json::to_string(&error.body("POST", &requested))
                .expect("a struct of strings is always JSON");
            let head = framing.part("error", &requested, "application/json", Some(body.len() as u64));
            chunk(head + &body).chain(end).boxed()
        }
    }
}

/// `GET /files/{path}`: downloads a file or lists a directory.
pub async fn get_tail(State(sandbox): State<Arc<Sandbox>>, Path(tail): Path<String>) -> Reply<Response> {
    let path = parse_tail(&sandbox, &tail).await?;
    let dir = path.clone();
    if sandbox.workers.run(move || dir.is_dir()).await {
        return Ok(Json(list_dir(&sandbox, path, 1).await?).into_response());
    }
    send(&sandbox.workers, path).await
}

pub async fn put_tail(
    State(sandbox): State<Arc<Sandbox>>,
    Path(tail): Path<String>,
    request: Request,
) -> Reply<Json<Uploaded>> {
    let path = parse_tail(&sandbox, &tail).await?;
    receive(&sandbox, path, request).await.map(Json)
}

#[derive(Deserialize)]
pub struct RecursiveQuery {
    recursive: Option<bool>,
}

pub async fn delete_tail(
    State(sandbox): State<Arc<Sandbox>>,
    Path(tail): Path<String>,
    Params(query): Params<RecursiveQuery>,
) -> Reply<StatusCode> {
    let recursive = if query.recursive == Some(true) { Recursive::Yes } else { Recursive::No };
    remove(&sandbox, parse_tail(&sandbox, &tail).await?, recursive).await
}

/// Runs `work` as the user and maps I/O errors to API errors.
async fn run_file_op<T: Send + 'static>(
    sandbox: &Sandbox,
    path: PathBuf,
    work: impl FnOnce(&std::path::Path) -> io::Result<T> + Send + 'static,
) -> Reply<T> {
    let result = sandbox.workers.run(move || {
        let result = work(&path);
        result.map_err(|error| ApiError::from_io(&error, &path.to_string_lossy()))
    });
    result.await
}

pub fn is_multipart(headers: &HeaderMap) -> bool {
    let content_type =
        headers.get(header::CONTENT_TYPE).and_then(|value| value.to_str().ok()).unwrap_or_default();
    content_type.trim_start().to_ascii_lowercase().starts_with("multipart/form-data")
}

pub async fn multipart(request: Request) -> Reply<Multipart> {
    Multipart::from_request(request, &()).await.map_err(|error| ApiError::bad_request(error.body_text()))
}

pub fn malformed_multipart(error: MultipartError) -> ApiError {
    ApiError::bad_request(format!("malformed multipart body: {error}"))
}

fn truncated_body() -> ApiError {
    ApiError::bad_request("the request body is truncated")
}
