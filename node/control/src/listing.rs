//! Sandbox lists: filtering, sorting and pagination across regions.

mod cursor;
pub(crate) mod matching;
pub mod orders;
mod pages;
