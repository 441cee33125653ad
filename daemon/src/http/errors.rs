//! Error responses, and the extractors that reject invalid input. All error status codes are defined here.

use std::time::Duration;

use axum::extract::{FromRequest, FromRequestParts, Request};
use axum::http::request::Parts;
use axum::http::{HeaderValue, Method, StatusCode, Uri, header};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use futures_util::{Stream, StreamExt};
use serde::Serialize;
use serde::de::DeserializeOwned;
use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;

/// Maximum size of a JSON body. The file upload routes have no such limit.
pub const JSON_BYTES_MAX: usize = 8 * 1024 * 1024;
/// Maximum amount of a rejected body to drain. A client that sends more has its connection reset.
const DRAIN_BYTES_MAX: usize = 256 * 1024 * 1024;
const DRAIN_TIMEOUT: Duration = Duration::from_secs(30);

/// An API error. [`render_errors`] adds the request's details and builds the body.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub struct ApiError {
    status: StatusCode,
    code: &'static str,
    message: String,
}

/// Marks a response that [`render_errors`] must not change, whatever its status.
#[derive(Clone, Copy)]
pub struct Verbatim;

macro_rules! refusals {
    ($($(#[$doc:meta])* $name:ident = $status:ident $code:literal;)*) => {
        impl ApiError {
            $($(#[$doc])* pub fn $name(message: impl Into<String>) -> ApiError {
                ApiError { status: StatusCode::$status, code: $code, message: message.into() }
            })*
        }
    };
}

refusals! {
    bad_request = BAD_REQUEST "BAD_REQUEST";
    invalid_body = BAD_REQUEST "INVALID_REQUEST_BODY";
    invalid_path = BAD_REQUEST "INVALID_FILE_PATH";
    not_found = NOT_FOUND "NOT_FOUND";
    method_not_allowed = METHOD_NOT_ALLOWED "BAD_REQUEST";
    conflict = CONFLICT "CONFLICT";
    gone = GONE "GONE";
    too_large = PAYLOAD_TOO_LARGE "BAD_REQUEST";
    request_timeout = REQUEST_TIMEOUT "REQUEST_TIMEOUT";
    file_not_found = NOT_FOUND "FILE_NOT_FOUND";
    file_access_denied = FORBIDDEN "FILE_ACCESS_DENIED";
    file_read_failed = INTERNAL_SERVER_ERROR "FILE_READ_FAILED";
    /// The request is valid but cannot be carried out, for example because the disk is full.
    unprocessable = UNPROCESSABLE_ENTITY "UNPROCESSABLE_ENTITY";
    execution_timeout = REQUEST_TIMEOUT "PROCESS_EXECUTION_TIMEOUT";
    process_start_failed = BAD_REQUEST "PROCESS_START_FAILED";
    process_terminal = CONFLICT "PROCESS_TERMINAL";
    process_kill_incomplete = REQUEST_TIMEOUT "PROCESS_KILL_INCOMPLETE";
    stdin_closed = CONFLICT "STDIN_CLOSED";
    name_conflict = CONFLICT "NAME_CONFLICT";
    invalid_cursor = BAD_REQUEST "INVALID_CURSOR";
    session_not_found = NOT_FOUND "SESSION_NOT_FOUND";
    /// Atoll does not support the operation.
    unsupported = BAD_REQUEST "UNSUPPORTED_OPERATION";
    process_not_found = NOT_FOUND "PROCESS_NOT_FOUND";
    service_not_found = NOT_FOUND "SERVICE_NOT_FOUND";
    session_ended = GONE "SESSION_ENDED";
    command_completed = GONE "COMMAND_ALREADY_COMPLETED";
    unauthorized = UNAUTHORIZED "UNAUTHORIZED";
    too_many = TOO_MANY_REQUESTS "TOO_MANY_REQUESTS";
    forbidden = FORBIDDEN "FORBIDDEN";
    /// The credentials for the remote are missing or wrong.
    git_auth_failed = UNAUTHORIZED "GIT_AUTH_FAILED";
    /// The directory or remote is not a repository, or the remote is not configured.
    git_repo_not_found = NOT_FOUND "GIT_REPO_NOT_FOUND";
    /// Also used for a missing tag, commit or other revision.
    git_branch_not_found = NOT_FOUND "GIT_BRANCH_NOT_FOUND";
    git_branch_exists = CONFLICT "GIT_BRANCH_EXISTS";
    git_push_rejected = CONFLICT "GIT_PUSH_REJECTED";
    git_dirty_worktree = CONFLICT "GIT_DIRTY_WORKTREE";
    git_merge_conflict = CONFLICT "GIT_MERGE_CONFLICT";
    git_transport_failed = BAD_GATEWAY "GIT_TRANSPORT_FAILED";
    /// The remote's hooks, policies or size limits rejected the push.
    git_remote_rejected = UNPROCESSABLE_ENTITY "GIT_REMOTE_REJECTED";
    lsp_not_initialized = BAD_REQUEST "LSP_SERVER_NOT_INITIALIZED";
    addon_unavailable = SERVICE_UNAVAILABLE "ADDON_UNAVAILABLE";
    a11y_unavailable = SERVICE_UNAVAILABLE "A11Y_UNAVAILABLE";
    recording_capture_failed = CONFLICT "RECORDING_CAPTURE_FAILED";
    recording_still_active = CONFLICT "RECORDING_STILL_ACTIVE";
    recording_ffmpeg_not_found = SERVICE_UNAVAILABLE "RECORDING_FFMPEG_NOT_FOUND";
    /// A required program is missing or unresponsive.
    unavailable = SERVICE_UNAVAILABLE "SERVICE_UNAVAILABLE";
    /// No server responds on the proxied port.
    bad_gateway = BAD_GATEWAY "BAD_GATEWAY";
    internal = INTERNAL_SERVER_ERROR "INTERNAL_SERVER_ERROR";
}

impl ApiError {
    pub fn status(&self) -> StatusCode {
        self.status
    }

    /// Maps a file system error for `path` to an API error.
    pub fn from_io(error: &std::io::Error, path: &str) -> ApiError {
        use std::io::ErrorKind::*;
        match error.kind() {
            NotFound => ApiError::file_not_found(format!("no such file or directory: {path}")),
            PermissionDenied | ReadOnlyFilesystem => ApiError::file_access_denied(format!("{error}: {path}")),
            AlreadyExists => ApiError::conflict(format!("already exists: {path}")),
            ExecutableFileBusy => ApiError::conflict(format!("cannot overwrite a running program: {path}")),
            NotADirectory | IsADirectory | InvalidInput | InvalidFilename | InvalidData
            | DirectoryNotEmpty | Unsupported => ApiError::invalid_path(format!("{error}: {path}")),
            StorageFull | QuotaExceeded => {
                let reason =
                    crate::limits::full_disk().map(|reason| format!(": {reason}")).unwrap_or_default();
                ApiError::unprocessable(format!("{error}: {path}{reason}"))
            }
            FileTooLarge => ApiError::unprocessable(format!("{error}: {path}")),
            _ if error.raw_os_error() == Some(rustix::io::Errno::LOOP.raw_os_error()) => {
                ApiError::invalid_path(format!("{error}: {path}"))
            }
            _ => ApiError::file_read_failed(format!("{error}: {path}")),
        }
    }

    /// Converts to API v2's error code for an image that lacks the required programs.
    pub fn into_addon_unavailable(self) -> ApiError {
        ApiError::addon_unavailable(self.message)
    }

    /// Converts to the error code for accessibility requests.
    pub fn into_a11y_unavailable(self) -> ApiError {
        ApiError::a11y_unavailable(self.message)
    }

    /// Converts "desktop not running" to the error code for recordings. Other errors are unchanged.
    pub fn into_recording_capture_failed(self) -> ApiError {
        if self.status == StatusCode::CONFLICT {
            ApiError::recording_capture_failed(self.message)
        } else {
            self
        }
    }

    /// Builds the documented error body.
    pub fn body(&self, method: &str, path: &str) -> ErrorBody {
        ErrorBody {
            status_code: self.status.as_u16(),
            message: self.message.clone(),
            code: self.code,
            source: "DAYTONA_DAEMON",
            timestamp: OffsetDateTime::now_utc().format(&Rfc3339).unwrap_or_default(),
            path: path.to_owned(),
            method: method.to_owned(),
        }
    }
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
pub struct ErrorBody {
    status_code: u16,
    message: String,
    code: &'static str,
    source: &'static str,
    timestamp: String,
    path: String,
    method: String,
}

impl IntoResponse for ApiError {
    fn into_response(self) -> Response {
        let mut response = self.status.into_response();
        response.extensions_mut().insert(self);
        response
    }
}

/// Middleware that gives every error response the documented body. Errors from the framework get a generic
/// message.
pub async fn render_errors(request: Request, next: Next) -> Response {
    let method = request.method().to_string();
    let path = request.uri().path().to_owned();
    let response = next.run(request).await;
    let status = response.status();
    let is_failure = status.is_client_error() || status.is_server_error();
    if !is_failure || response.extensions().get::<Verbatim>().is_some() {
        return response;
    }
    let error = response.extensions().get::<ApiError>().cloned().unwrap_or_else(|| ApiError {
        status,
        code: if status.is_server_error() { "INTERNAL_SERVER_ERROR" } else { "BAD_REQUEST" },
        message: status.canonical_reason().unwrap_or("refused").to_lowercase(),
    });
    let body = serde_json::to_vec(&error.body(&method, &path)).expect("a struct of strings is always JSON");
    let mut rendered = Response::new(body.into());
    *rendered.status_mut() = status;
    rendered.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static("application/json"));
    rendered
}

pub async fn unknown_route(method: Method, uri: Uri) -> ApiError {
    let path = uri.path();
    ApiError::not_found(format!("{method} {path} is not served by this version of Atoll's toolbox"))
}

pub async fn unknown_method() -> ApiError {
    ApiError::method_not_allowed("method not allowed for this route")
}

/// Extracts a JSON body of at most [`JSON_BYTES_MAX`], regardless of the content type.
pub struct JsonBody<T>(pub T);

impl<S: Send + Sync, T: DeserializeOwned> FromRequest<S> for JsonBody<T> {
    type Rejection = ApiError;

    async fn from_request(request: Request, _: &S) -> Result<Self, ApiError> {
        let mut chunks = request.into_body().into_data_stream();
        let mut bytes = Vec::new();
        while let Some(chunk) = chunks.next().await {
            let chunk = chunk.map_err(|_| ApiError::bad_request("the request body is truncated"))?;
            if bytes.len() + chunk.len() > JSON_BYTES_MAX {
                drain(&mut chunks).await;
                return Err(ApiError::too_large(format!(
                    "a JSON body may have at most {JSON_BYTES_MAX} bytes"
                )));
            }
            bytes.extend_from_slice(&chunk);
        }
        // Treat an empty body as `null` if the body is optional.
        let none = if bytes.is_empty() { serde_json::from_str("null").ok() } else { None };
        none.map_or_else(|| serde_json::from_slice(&bytes), Ok)
            .map(JsonBody)
            .map_err(|error| ApiError::invalid_body(error.to_string()))
    }
}

/// Discards the rest of a rejected body. Closing with unread data would reset the connection and lose the
/// response.
pub async fn drain<T, E>(chunks: &mut (impl Stream<Item = Result<T, E>> + Unpin))
where
    T: AsRef<[u8]>,
{
    let mut remaining = DRAIN_BYTES_MAX;
    let _ = tokio::time::timeout(DRAIN_TIMEOUT, async {
        while let Some(Ok(chunk)) = chunks.next().await {
            match remaining.checked_sub(chunk.as_ref().len()) {
                Some(rest) => remaining = rest,
                None => return,
            }
        }
    })
    .await;
}

/// Extracts the query parameters.
pub struct Params<T>(pub T);

impl<S: Send + Sync, T: DeserializeOwned> FromRequestParts<S> for Params<T> {
    type Rejection = ApiError;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Self, ApiError> {
        axum::extract::Query::try_from_uri(&parts.uri)
            .map(|axum::extract::Query(params)| Params(params))
            .map_err(|error| ApiError::bad_request(error.body_text()))
    }
}
