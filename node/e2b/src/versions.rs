//! Resolves a reference such as `name:tag` among the snapshots of a template.
//!
//! A template can be rebuilt, but a snapshot is immutable. Each version of a template is therefore a snapshot named
//! `{name}[:{tag}].e2b-{build ID}`. It has the tag in its name until it stores its own tags. Several versions can
//! have a tag, which resolves to the active one that got it last. Any other snapshot is a template under its own name.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use atoll_consensus::state::cluster::{SnapshotRecord, SnapshotState, Tags};
use atoll_rest::adapter::{VERSION_SEPARATOR, versioned_template};
use uuid::Uuid;

pub(crate) const DEFAULT_TAG: &str = "default";
/// Separates the name and the tags in a template's ID. No snapshot's name contains it.
pub(crate) const ID_SEPARATOR: char = '~';

/// A template's name or ID, optionally followed by a colon and a tag or a build ID.
#[derive(Debug)]
pub(crate) struct Reference<'a> {
    pub name: &'a str,
    /// The tags in the ID, which carries them from the preparation of a build to its start.
    pub id_tags: Vec<&'a str>,
    /// The text after the colon.
    pub suffix: Option<&'a str>,
}

impl<'a> Reference<'a> {
    pub(crate) fn parse(text: &'a str) -> Reference<'a> {
        let (id, suffix) = text.split_once(':').map_or((text, None), |(id, suffix)| (id, Some(suffix)));
        let mut parts = id.split(ID_SEPARATOR);
        Reference { name: parts.next().unwrap_or_default(), id_tags: parts.collect(), suffix }
    }

    /// Returns the tag or the build ID that selects a version.
    pub(crate) fn selector(&self) -> &'a str {
        self.suffix.or(self.id_tags.first().copied()).unwrap_or(DEFAULT_TAG)
    }

    pub(crate) fn tagged_name(&self) -> String {
        tagged_name(self.name, self.selector())
    }

    /// Returns every tag or build ID that the reference names.
    pub(crate) fn selectors(&self) -> Vec<&'a str> {
        match self.suffix.is_none() && !self.id_tags.is_empty() {
            true => self.id_tags.clone(),
            false => vec![self.selector()],
        }
    }
}

/// Returns `name:tag`, or only the name for the default tag.
pub(crate) fn tagged_name(name: &str, tag: &str) -> String {
    if tag == DEFAULT_TAG { name.to_owned() } else { format!("{name}:{tag}") }
}

#[derive(Debug, Clone)]
pub(crate) struct Version {
    pub snapshot: String,
    pub record: SnapshotRecord,
    pub build: Uuid,
    pub tags: Tags,
}

impl Version {
    pub(crate) fn new((snapshot, record): (String, SnapshotRecord)) -> Version {
        let build = snapshot.rsplit_once(VERSION_SEPARATOR).and_then(|(_, build)| build.parse().ok());
        let tag = Reference::parse(versioned_template(&snapshot).unwrap_or(&snapshot)).selector().to_owned();
        let tags = record.tags.clone().unwrap_or_else(|| [(tag, record.created_at_ms)].into());
        Version { build: build.unwrap_or(record.id.0), tags, snapshot, record }
    }

    /// Returns the template's name, without a tag.
    pub(crate) fn name(&self) -> &str {
        Reference::parse(versioned_template(&self.snapshot).unwrap_or(&self.snapshot)).name
    }

    /// Returns whether this is an ordinary snapshot, which was not made as a version of a template.
    pub(crate) fn is_plain(&self) -> bool {
        versioned_template(&self.snapshot).is_none()
    }

    pub(crate) fn is_active(&self) -> bool {
        self.record.state == SnapshotState::Active
    }

    pub(crate) fn is_unfinished(&self) -> bool {
        self.record.state == SnapshotState::Pending || self.record.state.is_in_progress()
    }

    /// Returns what deleting `reference` does to this version. A name without a tag means only the default tag.
    pub(crate) fn deletion(&self, reference: &Reference<'_>) -> Option<Deletion> {
        let selectors = reference.selectors();
        let named: BTreeSet<String> =
            self.tags.keys().filter(|tag| selectors.contains(&tag.as_str())).cloned().collect();
        let is_unneeded = match self.tags.is_empty() {
            true => versioned_template(&self.snapshot) == Some(reference.tagged_name().as_str()),
            false => named.len() == self.tags.len(),
        };
        if is_unneeded || reference.selector().parse() == Ok(self.build) {
            return Some(Deletion::Version);
        }
        (!named.is_empty()).then_some(Deletion::Tags(named))
    }
}

#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Deletion {
    Version,
    /// The version stays for its other tags.
    Tags(BTreeSet<String>),
}

/// The versions of one template, newest first.
pub(crate) struct Versions(pub Vec<Version>);

impl Versions {
    /// An ordinary snapshot counts only under its exact name. Otherwise, a key that may only save sandboxes could
    /// replace the snapshot `name` with one named `name:default`.
    pub(crate) fn select(snapshots: Vec<(String, SnapshotRecord)>, reference: &Reference<'_>) -> Versions {
        let exact_name = reference.tagged_name();
        let belongs = |version: &Version| match version.is_plain() {
            true => version.snapshot == reference.name || version.snapshot == exact_name,
            false => version.name() == reference.name,
        };
        let mut versions: Vec<Version> = snapshots.into_iter().map(Version::new).filter(belongs).collect();
        versions.sort_by_key(|version| Reverse(version.record.created_at_ms));
        Versions(versions)
    }

    /// Returns each tag with its [current](Versions::current) version, in alphabetical order.
    pub(crate) fn tags(&self) -> Vec<(&str, &Version)> {
        let mut tags: Vec<&str> =
            self.0.iter().flat_map(|version| version.tags.keys()).map(String::as_str).collect();
        tags.sort_unstable();
        tags.dedup();
        tags.into_iter().filter_map(|tag| Some((tag, self.current(tag)?))).collect()
    }

    /// Returns the version that a tag or a build ID selects. A deactivated version keeps its stored tags, so that
    /// they do not silently revert to an earlier version.
    pub(crate) fn current(&self, selector: &str) -> Option<&Version> {
        let is_eligible = |version: &&Version| {
            version.is_active()
                || (version.record.state == SnapshotState::Inactive && version.record.tags.is_some())
        };
        let eligible = || self.0.iter().filter(is_eligible);
        let build = selector.parse::<Uuid>().ok();
        eligible().find(|version| Some(version.build) == build).or_else(|| {
            let tagged = eligible().filter_map(|version| Some((version, *version.tags.get(selector)?)));
            tagged.min_by_key(|(_, assigned_at_ms)| Reverse(*assigned_at_ms)).map(|(version, _)| version)
        })
    }
}

#[cfg(test)]
mod tests {
    use atoll_api::ids::{ImageRef, SnapshotId};
    use atoll_common::config::DEFAULT_RESOURCES;

    use super::*;

    /// The number is the build's ID and its creation time.
    fn plain(name: &str, number: u64) -> (String, SnapshotRecord) {
        let id = Uuid::from_u128(number.into());
        (
            name.to_owned(),
            SnapshotRecord::preloaded(SnapshotId(id), ImageRef::default(), DEFAULT_RESOURCES, number),
        )
    }

    fn build(name: &str, number: u64, state: SnapshotState) -> (String, SnapshotRecord) {
        let (_, record) = plain(name, number);
        let snapshot = format!("{name}{VERSION_SEPARATOR}{}", record.id.0.simple());
        (snapshot, SnapshotRecord { id: SnapshotId(Uuid::max()), state, ..record })
    }

    fn snapshots() -> Vec<(String, SnapshotRecord)> {
        let mut retagged = build("web:v0", 1, SnapshotState::Active);
        retagged.1.tags = Some([("stable".to_owned(), 9)].into());
        let mut deactivated = build("web:v0", 13, SnapshotState::Inactive);
        deactivated.1.tags = Some([("held".to_owned(), 13)].into());
        vec![
            retagged,
            build("web", 2, SnapshotState::Active),
            build("web:stable", 3, SnapshotState::Active),
            build("web:v1", 4, SnapshotState::Active),
            build("web:v1", 5, SnapshotState::BuildFailed { reason: String::new() }),
            build("web:v1", 6, SnapshotState::Building),
            build("web:v2", 7, SnapshotState::Pending),
            build("website", 8, SnapshotState::Active),
            plain("web:plain", 9),
            plain("web:default", 10),
            build("web:old", 11, SnapshotState::Active),
            build("web:old", 12, SnapshotState::Inactive),
            deactivated,
        ]
    }

    #[test]
    fn references_resolve_to_the_active_version_that_got_the_tag_last() {
        let by_id = |name: &str, number| format!("{name}:{}", Uuid::from_u128(number));
        for (text, expected) in [
            ("web", Some(2)),
            ("web:default", Some(2)),
            ("web:stable", Some(1)),
            ("web:v0", None),
            ("web:v1", Some(4)),
            ("web:v2", None),
            ("web:old", Some(11)),
            ("web:held", Some(13)),
            ("web:plain", Some(9)),
            ("web~v1~other", Some(4)),
            ("web~v1:stable", Some(1)),
            (by_id("web", 3).as_str(), Some(3)),
            (by_id("web", 6).as_str(), None),
            (by_id("web", 8).as_str(), None),
        ] {
            let reference = Reference::parse(text);
            let versions = Versions::select(snapshots(), &reference);
            let found = versions.current(reference.selector()).map(|version| version.build.as_u128());
            assert_eq!(found, expected, "{text}");
        }
    }

    #[test]
    fn deletion_removes_only_the_named_tags() {
        let deletions = |text: &str| {
            let (reference, mut snapshots) = (Reference::parse(text), snapshots());
            snapshots[0].1.tags = Some([("stable".to_owned(), 9), ("v2".to_owned(), 9)].into());
            let versions = Versions::select(snapshots, &reference).0;
            let planned = |version: &Version| Some((version.build.as_u128(), version.deletion(&reference)?));
            versions.iter().filter_map(planned).collect::<Vec<_>>()
        };
        let untag = Deletion::Tags(["stable".to_owned()].into());

        assert_eq!(deletions("web"), [(2, Deletion::Version)]);
        assert_eq!(deletions("web~stable"), [(3, Deletion::Version), (1, untag)]);
        assert_eq!(deletions("web~stable~v2"), [7, 3, 1].map(|build| (build, Deletion::Version)));
        assert_eq!(deletions(&format!("web:{}", Uuid::from_u128(4))), [(4, Deletion::Version)]);
    }

    #[test]
    fn tags_exclude_unfinished_builds_and_ordinary_snapshots() {
        let versions = Versions::select(snapshots(), &Reference::parse("web"));

        let tags: Vec<_> =
            versions.tags().into_iter().map(|(tag, found)| (tag, found.build.as_u128())).collect();

        assert_eq!(tags, [("default", 2), ("held", 13), ("old", 11), ("stable", 1), ("v1", 4)]);
    }
}
