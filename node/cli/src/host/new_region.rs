//! Keeps a mistyped region name from creating a region.

use anyhow::{Result, ensure};
use atoll_api::ids::RegionName;

use crate::{input, terminal};

/// If `region` is new, asks on a terminal and warns elsewhere. An empty `known` means that the regions are unknown.
pub fn confirm<'a>(region: &RegionName, known: impl IntoIterator<Item = &'a RegionName>) -> Result<()> {
    let known: Vec<&str> = known.into_iter().map(RegionName::as_str).collect();
    if known.is_empty() || known.contains(&region.as_str()) {
        return Ok(());
    }
    let known = known.join(", ");
    terminal::warn(format_args!("{region} is not a known region ({known}), so joining creates it"));
    ensure!(
        !input::can_prompt() || input::confirm(&format!("Create region {region}?"), false)?,
        "no region was created; pass --region with one of these names: {known}"
    );
    Ok(())
}
