//! `POST /process/code-run`: passes source code to the language's interpreter on standard input.
//!
//! A Python program that may draw figures runs under a wrapper that reports them (see [`super::charts`]) and
//! changes nothing else.

use std::collections::HashMap;
use std::os::fd::{AsRawFd, OwnedFd};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use axum::extract::State;
use axum::response::Response;
use bytes::Bytes;
use rustix::pipe::{PipeFlags, pipe_with};
use serde::Deserialize;
use tokio::net::unix::pipe;

use super::{OUTPUT_BYTES_MAX, Run, charts, not_started, parse_timeout, run};
use crate::child::environment::Variables;
use crate::child::launch::Launch;
use crate::exec::interpreter::Language;
use crate::exec::request_env::checked_program_envs;
use crate::http::errors::{ApiError, JsonBody};
use crate::sandbox::Sandbox;
use crate::state_dir::MEMORY_DIR;

#[derive(Deserialize)]
pub struct Request {
    code: String,
    language: Language,
    argv: Option<Vec<String>>,
    envs: Option<HashMap<String, String>>,
    /// Timeout in seconds.
    timeout: Option<i64>,
    #[serde(skip)]
    pub output_bytes_max: Option<usize>,
}

/// The shell's exit code for "command not found".
const NOT_FOUND_CODE: i32 = 127;

pub async fn code_run(
    State(sandbox): State<Arc<Sandbox>>,
    JsonBody(request): JsonBody<Request>,
) -> Result<Response, ApiError> {
    let env = sandbox.environment.with(checked_program_envs(request.envs)?);
    let timeout = parse_timeout(request.timeout)?;
    let output_bytes_max = request.output_bytes_max.unwrap_or(OUTPUT_BYTES_MAX);
    let mut source = None;
    let candidates: &[&str] = match request.language {
        Language::Python => &["python3", "python"],
        Language::Javascript => &["node"],
        Language::Typescript => &["ts-node", "tsx", "bun"],
    };
    let cwd = sandbox.resolve("");
    let lookup_env = match request.language {
        Language::Python | Language::Javascript => Variables::clone(&env),
        Language::Typescript => with_project_bin(&env, &cwd),
    };
    let Some((name, program)) = sandbox.first_in_path(&lookup_env, candidates).await else {
        let result = format!("none of {} is in the sandbox's PATH\n", candidates.join(", "));
        return Ok(not_started(NOT_FOUND_CODE, &result));
    };
    let mut charts = None;
    let mut code = request.code;
    if matches!(request.language, Language::Python) && charts::may_draw(&code) {
        let (writer, reader) =
            charts_pipe().map_err(|error| ApiError::internal(format!("create a pipe: {error}")))?;
        code = charts::wrapped(&code, writer.as_raw_fd());
        charts = Some((writer, reader));
    }
    // Append a newline so that an empty program still counts as input.
    let mut input = code.into_bytes();
    input.push(b'\n');
    let mut args = match request.language {
        Language::Python => vec!["-u", "-"],
        Language::Javascript => vec!["-"],
        Language::Typescript => {
            source = Some(SourceFile::write(&sandbox, std::mem::take(&mut input)).await?);
            if name == "ts-node" { vec!["--compilerOptions", r#"{"module":"CommonJS"}"#] } else { vec![] }
        }
    };
    let path = source.as_ref().map(|source| source.path.to_string_lossy().into_owned());
    args.extend(path.as_deref());
    let launch = Launch {
        program,
        arg0: None,
        args: args.into_iter().map(str::to_owned).chain(request.argv.unwrap_or_default()).collect(),
        env,
        cwd,
    };
    run(&sandbox.launcher, Run { launch, input, timeout, output_bytes_max, charts }).await
}

/// Prepends the project's `node_modules/.bin` to PATH, as `npx` does.
fn with_project_bin(env: &Variables, cwd: &Path) -> Variables {
    let bin_dir = cwd.join("node_modules/.bin");
    let path = env.get("PATH").map_or("", String::as_str);
    [("PATH".to_owned(), format!("{}:{path}", bin_dir.display()))].into()
}

fn charts_pipe() -> std::io::Result<(OwnedFd, pipe::Receiver)> {
    let (reader, writer) = pipe_with(PipeFlags::CLOEXEC)?;
    Ok((writer, pipe::Receiver::from_owned_fd(reader)?))
}

/// A temporary source file for interpreters that cannot read stdin. It is deleted on drop.
struct SourceFile {
    path: PathBuf,
    sandbox: Arc<Sandbox>,
}

impl SourceFile {
    async fn write(sandbox: &Arc<Sandbox>, code: Vec<u8>) -> Result<SourceFile, ApiError> {
        let code = Bytes::from(code);
        match SourceFile::write_in(&std::env::temp_dir(), sandbox, code.clone()).await {
            // The disk may be full.
            Err(_) => SourceFile::write_in(Path::new(MEMORY_DIR), sandbox, code).await,
            written => written,
        }
    }

    async fn write_in(dir: &Path, sandbox: &Arc<Sandbox>, code: Bytes) -> Result<SourceFile, ApiError> {
        let path = dir.join(format!("atoll-code-{}.ts", uuid::Uuid::new_v4().simple()));
        let source = SourceFile { path: path.clone(), sandbox: sandbox.clone() };
        let written = sandbox.workers.run(move || std::fs::write(&path, code)).await;
        written.map_err(|error| ApiError::from_io(&error, &source.path.to_string_lossy()))?;
        Ok(source)
    }
}

impl Drop for SourceFile {
    fn drop(&mut self) {
        let path = std::mem::take(&mut self.path);
        self.sandbox.workers.detach(move || drop(std::fs::remove_file(path)));
    }
}
