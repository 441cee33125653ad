//! Lists repositories and tags from the name records of all reachable nodes.

use std::collections::{BTreeMap, BTreeSet};

use atoll_api::ids::OrganizationId;
use atoll_images::store::{NameRecord, Reference, Version};
use axum::response::Response;
use http::header::LINK;
use http::{HeaderName, StatusCode};
use serde_json::json;

use super::errors::RegistryError;
use super::path::Repository;
use super::{Registry, RequestParts, header_value, json as json_response};
use crate::blobs::{UnreachablePeers, name_prefix};

/// Lists the nodes whose records are missing from a response.
const UNREACHABLE_NODES: HeaderName = HeaderName::from_static("x-atoll-unreachable-nodes");
const MAX_PAGE_SIZE: usize = 1_000;

impl Registry {
    pub(super) async fn tags(
        &self,
        repository: &Repository,
        request: &RequestParts<'_>,
    ) -> Result<Response, RegistryError> {
        let page = Page::parse(request)?;
        let (records, unreachable) = self.records_in(repository).await?;
        if records.is_empty() {
            return Err(RegistryError::NameUnknown(unreachable));
        }
        let tag = |named: &NameRecord| match named.name.parse::<Reference>() {
            Ok(Reference { version: Version::Tag(tag), .. }) => Some(tag),
            _ => None,
        };
        let tags = records.iter().filter_map(tag).collect();
        let (tags, more) = page.select(tags);
        let next = more.then(|| repository.location("tags/list"));
        list(&json!({ "name": repository.raw_name, "tags": tags }), next, &page, tags.last(), &unreachable)
    }

    pub(super) async fn catalog(
        &self,
        owner: OrganizationId,
        request: &RequestParts<'_>,
    ) -> Result<Response, RegistryError> {
        let page = Page::parse(request)?;
        let (records, unreachable) = self.records_with_prefix(name_prefix(owner)).await?;
        let repository = |named: &NameRecord| Some(named.name.parse::<Reference>().ok()?.repository);
        let (repositories, more) = page.select(records.iter().filter_map(repository).collect());
        let next = more.then(|| "/v2/_catalog".to_owned());
        list(&json!({ "repositories": repositories }), next, &page, repositories.last(), &unreachable)
    }

    /// The records of all tags and digests in one repository.
    pub(super) async fn records_in(
        &self,
        repository: &Repository,
    ) -> Result<(Vec<NameRecord>, UnreachablePeers), RegistryError> {
        let prefix = format!("{}{}", name_prefix(repository.organization_id), repository.path);
        let (mut records, unreachable) = self.records_with_prefix(prefix.clone()).await?;
        // The prefix `app` also matches `apple` and `app/x`.
        records.retain(|record| record.name[prefix.len()..].starts_with([':', '@']));
        Ok((records, unreachable))
    }

    /// The latest record of each name with this prefix, without those that were removed.
    async fn records_with_prefix(
        &self,
        prefix: String,
    ) -> Result<(Vec<NameRecord>, UnreachablePeers), RegistryError> {
        let (store, local_prefix) = (self.store.clone(), prefix.clone());
        let local = tokio::task::spawn_blocking(move || store.records_with_prefix(&local_prefix));
        let (remote, unreachable) = self.peers.records_with_prefix(&prefix).await;
        let local = local.await.map_err(|error| RegistryError::Internal(error.to_string()))??;
        let mut latest: BTreeMap<String, NameRecord> = BTreeMap::new();
        for record in local.into_iter().chain(remote).filter(|record| record.name.starts_with(&prefix)) {
            let before = latest.remove(&record.name);
            latest
                .extend(NameRecord::newer(before, Some(record)).map(|record| (record.name.clone(), record)));
        }
        Ok((latest.into_values().filter(|record| !record.is_removed()).collect(), unreachable))
    }
}

/// The requested part of a list.
struct Page {
    count: usize,
    after: Option<String>,
}

impl Page {
    fn parse(request: &RequestParts<'_>) -> Result<Page, RegistryError> {
        let count = match request.query("n") {
            None => MAX_PAGE_SIZE,
            Some(text) => {
                let count = text.parse::<u32>().map_err(|_| {
                    RegistryError::NumberInvalid("n must be a whole number, and not negative".to_owned())
                })?;
                usize::try_from(count).unwrap_or(MAX_PAGE_SIZE).min(MAX_PAGE_SIZE)
            }
        };
        Ok(Page { count, after: request.query("last").map(str::to_owned) })
    }

    /// Returns the requested page and whether more entries follow.
    fn select(&self, all: BTreeSet<String>) -> (Vec<String>, bool) {
        let is_after = |text: &String| self.after.as_ref().is_none_or(|after| text > after);
        let mut rest = all.into_iter().filter(is_after);
        let page: Vec<String> = rest.by_ref().take(self.count).collect();
        let more = !page.is_empty() && rest.next().is_some();
        (page, more)
    }
}

fn list(
    body: &serde_json::Value,
    next: Option<String>,
    page: &Page,
    last: Option<&String>,
    unreachable: &UnreachablePeers,
) -> Result<Response, RegistryError> {
    let mut response = json_response(StatusCode::OK, body.to_string().into_bytes());
    let headers = response.headers_mut();
    if let (Some(next), Some(last)) = (next, last) {
        // Tags and repositories need no encoding: their only special character is the slash, which a query may contain.
        let link = format!("<{next}?n={}&last={last}>; rel=\"next\"", page.count);
        headers.insert(LINK, header_value(&link)?);
    }
    if !unreachable.0.is_empty() {
        let nodes: Vec<String> = unreachable.0.iter().map(ToString::to_string).collect();
        headers.insert(UNREACHABLE_NODES, header_value(&nodes.join(","))?);
    }
    Ok(response)
}
