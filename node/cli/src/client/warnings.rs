//! Prints the API's warnings to standard error.

use std::collections::BTreeSet;

use atoll_api::warning;
use parking_lot::Mutex;
use reqwest::header::HeaderMap;

use crate::terminal;

/// Bounds the memory of a command that runs for a long time.
const PRINTED_MAX: usize = 100;

/// A command may repeat a request, and may use several clients.
static PRINTED: Mutex<BTreeSet<String>> = Mutex::new(BTreeSet::new());

/// Prints each warning once per process.
pub(super) fn print(headers: &HeaderMap) {
    let values = headers.get_all(warning::HEADER).iter().filter_map(|value| value.to_str().ok());
    for text in values.flat_map(warning::decode) {
        let mut printed = PRINTED.lock();
        if printed.len() < PRINTED_MAX && printed.insert(text.clone()) {
            terminal::warn(format!("warning: {text}"));
        }
    }
}
