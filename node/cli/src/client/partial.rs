//! Lists that are incomplete while a region is unreachable.

use std::collections::BTreeSet;

use anyhow::{Context, Result};
use reqwest::Method;
use serde_json::Value;

use super::Client;

pub const UNREACHABLE_REGIONS_HEADER: &str = "x-atoll-unreachable-regions";

impl Client {
    /// Fetches a list, and the names of the regions that are missing from it.
    pub async fn get_list(&self, path: &str) -> Result<(Value, BTreeSet<String>)> {
        let url = self.url(path);
        let request = self.request(Method::GET, &url).query(&[("partial", true)]);
        let response = self.send_checked(request, &url).await?;
        let header = response.headers().get(UNREACHABLE_REGIONS_HEADER).and_then(|value| value.to_str().ok());
        let regions = header.unwrap_or_default().split_terminator(',').map(str::to_owned).collect();
        let bytes = response.bytes().await.context("read the response")?;
        Ok((serde_json::from_slice(&bytes).unwrap_or(Value::Null), regions))
    }
}

/// Returns a warning for each unreachable region. `resources` is a plural noun, such as "volumes".
pub fn warnings(regions: &BTreeSet<String>, resources: &str) -> impl Iterator<Item = String> {
    regions.iter().map(move |region| {
        format!("region {region} is unreachable, so its {resources} may be missing; try again later")
    })
}
