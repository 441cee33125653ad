//! Accessibility queries over AT-SPI. They are implemented in `accessibility.py`, because Debian's desktop
//! includes its dependencies and a D-Bus library would be larger than the daemon.

use std::path::{Path, PathBuf};
use std::time::Duration;

use serde_json::Value;
use serde_json::value::RawValue;

use super::helper::{Helper, HelperError};
use super::session::RunningDesktop;
use crate::http::errors::ApiError;
use crate::sys::path_lookup::in_path;

const SCRIPT: &str = include_str!("accessibility.py");
/// Longer than the script's own timeout.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(15);
/// Prefer the system Python. Another interpreter earlier in PATH would not find Debian's modules.
const PYTHON: &str = "/usr/bin/python3";

/// Sends `request`, which names one of the script's operations, and returns the result.
pub async fn call(
    helper: &Helper,
    live: &RunningDesktop<'_>,
    request: &Value,
) -> Result<Box<RawValue>, ApiError> {
    let python = python(live).await?;
    let launch = || live.launch(python, &["-I", "-c", SCRIPT]);

    helper.call(&live.sandbox.launcher, launch, request, REQUEST_TIMEOUT).await.map_err(|error| match error {
        HelperError::Refused(message) => ApiError::bad_request(message),
        HelperError::Unknown(message) => ApiError::not_found(message),
        HelperError::Unavailable(message) => ApiError::a11y_unavailable(message),
    })
}

async fn python(live: &RunningDesktop<'_>) -> Result<PathBuf, ApiError> {
    let path = live.environment.get("PATH").cloned().unwrap_or_default();
    let find = move || {
        let system_python = Path::new(PYTHON);
        if system_python.is_file() { Some(system_python.to_owned()) } else { in_path(&path, "python3") }
    };
    let found = live.sandbox.workers.run(find).await;
    found.ok_or_else(|| {
        ApiError::a11y_unavailable("accessibility needs python3 and python3-gi, which this sandbox lacks")
    })
}
