//! Validates the environment variables of a request.

use std::collections::HashMap;

use crate::child::environment::{Variables, first_invalid, first_too_long};
use crate::http::errors::ApiError;

pub fn checked_envs(envs: Option<HashMap<String, String>>) -> Result<Variables, ApiError> {
    let envs = envs.unwrap_or_default();
    match first_invalid(&envs) {
        Some(name) => Err(ApiError::bad_request(format!("invalid environment variable: {name:?}"))),
        None => Ok(envs.into_iter().collect()),
    }
}

/// Like [`checked_envs`], but also rejects oversized variables, which only a command's shell can receive.
pub fn checked_program_envs(envs: Option<HashMap<String, String>>) -> Result<Variables, ApiError> {
    let envs = checked_envs(envs)?;
    match first_too_long(&envs) {
        Some(name) => Err(ApiError::too_large(format!(
            "the environment variable {name} exceeds Linux's limit of 128 KiB; pass its value in a file"
        ))),
        None => Ok(envs),
    }
}
