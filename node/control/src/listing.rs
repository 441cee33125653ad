//! Sandbox lists: filtering, sorting and pagination across regions.

mod cursor;
mod matching;
mod orders;
mod pages;
pub(crate) mod regional;
