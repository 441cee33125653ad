//! Resolves paths that lead through a symbolic link of the same layer, with the layer as the root directory.
//!
//! This works on names alone and never touches a file system. Its result is an entry that the tar could have contained
//! anyway, so whatever unpacks the entries still refuses to follow links.

use std::collections::HashMap;

use super::{Entry, EntryPath, Kind, LayerError, PATH_BYTES_MAX, PathKind, escape_path};

/// Maximum number of links in one path, as in Linux.
const LINKS_MAX: usize = 40;
/// Maximum memory for one layer's links. Beyond it, paths stay as they are. The layer is not rejected, because a
/// sandbox's checkpoint can have any number of links, and no path leads through one of them.
const MEMORY_BYTES_MAX: usize = 64 << 20;
/// The approximate size of a node and of its slot in its parent.
const NODE_BYTES: usize = 256;
/// Maximum total length of the link targets that are followed in one layer, which bounds the work.
const FOLLOWED_BYTES_MAX: usize = 64 << 20;
const ROOT: usize = 0;

/// Rewrites the entries of one layer. It must see all of them, in the tar's order.
pub struct LinkResolver {
    /// A tree of the layer's links and devices, and of the directories above them. Empty after it has grown too large.
    nodes: Vec<Node>,
    memory_bytes: usize,
    followed_bytes: usize,
}

#[derive(Default)]
struct Node {
    children: HashMap<Vec<u8>, usize>,
    special: Option<Special>,
}

#[derive(Clone)]
enum Special {
    Symlink(Vec<u8>),
    Device,
}

/// The names from the root down to a file.
type Names = Vec<Vec<u8>>;

impl Default for LinkResolver {
    fn default() -> LinkResolver {
        LinkResolver { nodes: vec![Node::default()], memory_bytes: 0, followed_bytes: 0 }
    }
}

impl LinkResolver {
    /// Resolves the parent directories of the entry and of a hard link's target. A hard link to a device becomes a
    /// device, because devices are not unpacked.
    pub fn resolve(&mut self, entry: &mut Entry) -> Result<(), LayerError> {
        if self.nodes.is_empty() {
            return Ok(());
        }
        let Some(names) = self.resolve_path(&mut entry.path)? else { return Ok(()) };
        let special = match entry.kind {
            // A directory keeps its contents, but replaces anything else.
            Kind::Dir if self.special(&names).is_none() => return Ok(()),
            Kind::Dir | Kind::File | Kind::Fifo => None,
            Kind::Symlink => Some(Special::Symlink(entry.link.clone())),
            Kind::Device => Some(Special::Device),
            Kind::HardLink => {
                self.resolve_path(&mut entry.link)?.and_then(|target| self.special(&target).cloned())
            }
        };
        if matches!(special, Some(Special::Device)) {
            entry.kind = Kind::Device;
        }
        self.remove(&names);
        if let Some(special) = special {
            self.insert(names, special);
        }
        Ok(())
    }

    /// Rewrites `written` if it leads through a link. Returns its names, unless it is a marker or the root.
    fn resolve_path(&mut self, written: &mut Vec<u8>) -> Result<Option<Names>, LayerError> {
        let path = EntryPath::parse(written)?;
        let name = match path.kind()? {
            PathKind::Root | PathKind::Ignored => return Ok(None),
            PathKind::Whiteout(_) | PathKind::Opaque => None,
            PathKind::Entry(name) => Some(name.to_vec()),
        };
        let followed_before = self.followed_bytes;
        let mut names = self.resolve_parent(&path)?;
        if self.followed_bytes > followed_before {
            let resolved = [escape_path(&names.join(&b'/')).as_slice(), path.stored_name()].join(&b'/');
            // A link's target can have names that are too long.
            EntryPath::parse(&resolved)?;
            *written = resolved.strip_prefix(b"/").unwrap_or(&resolved).to_vec();
        }
        Ok(name.map(|name| {
            names.push(name);
            names
        }))
    }

    /// Returns the directory that contains `path`. Neither `..` nor an absolute target leaves the layer's root.
    fn resolve_parent(&mut self, path: &EntryPath<'_>) -> Result<Names, LayerError> {
        let parent = path.parent();
        let mut pending: Vec<&[u8]> = components(&parent).rev().collect();
        // Each name is paired with its node, if the tree has one.
        let mut resolved: Vec<(&[u8], Option<usize>)> = Vec::new();
        let mut links = 0;
        while let Some(name) = pending.pop() {
            if name == b".." {
                resolved.pop();
                continue;
            }
            let above = resolved.last().map_or(Some(ROOT), |(_, node)| *node);
            let node = above.and_then(|above| self.nodes[above].children.get(name).copied());
            let Some(Special::Symlink(target)) = node.and_then(|node| self.nodes[node].special.as_ref())
            else {
                resolved.push((name, node));
                continue;
            };
            if target.len() > PATH_BYTES_MAX {
                return Err(path.error("leads through a link to an impossible path"));
            }
            links += 1;
            self.followed_bytes += target.len() + 1;
            if links > LINKS_MAX || self.followed_bytes > FOLLOWED_BYTES_MAX {
                return Err(path.error("leads through too many symbolic links"));
            }
            if target.starts_with(b"/") {
                resolved.clear();
            }
            pending.extend(components(target).rev());
        }
        Ok(resolved.into_iter().map(|(name, _)| name.to_vec()).collect())
    }

    fn find(&self, names: &[Vec<u8>]) -> Option<usize> {
        names.iter().try_fold(ROOT, |node, name| self.nodes[node].children.get(name).copied())
    }

    fn special(&self, names: &[Vec<u8>]) -> Option<&Special> {
        self.nodes[self.find(names)?].special.as_ref()
    }

    /// Forgets a path and everything below it.
    fn remove(&mut self, names: &[Vec<u8>]) {
        if let Some((name, parents)) = names.split_last()
            && let Some(parent) = self.find(parents)
        {
            self.nodes[parent].children.remove(name);
        }
    }

    fn insert(&mut self, names: Names, special: Special) {
        let mut node = ROOT;
        for name in names {
            let (unused, name_bytes) = (self.nodes.len(), name.len());
            node = *self.nodes[node].children.entry(name).or_insert(unused);
            if node == unused {
                self.nodes.push(Node::default());
                self.memory_bytes += NODE_BYTES + name_bytes;
            }
        }
        if let Special::Symlink(target) = &special {
            self.memory_bytes += target.len();
        }
        self.nodes[node].special = Some(special);
        if self.memory_bytes > MEMORY_BYTES_MAX {
            self.nodes = Vec::new();
        }
    }
}

fn components(path: &[u8]) -> impl DoubleEndedIterator<Item = &[u8]> {
    path.split(|byte| *byte == b'/').filter(|name| !matches!(*name, b"" | b"."))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Parses `dir/`, `link>target`, `hard-link=target`, `device!` or `file`.
    fn entry(text: &str) -> Entry {
        let (kind, path, link) = match (text.split_once('>'), text.split_once('=')) {
            (Some((path, target)), _) => (Kind::Symlink, path, target),
            (_, Some((path, target))) => (Kind::HardLink, path, target),
            _ if text.ends_with('/') => (Kind::Dir, text, ""),
            _ if text.ends_with('!') => (Kind::Device, text.trim_end_matches('!'), ""),
            _ => (Kind::File, text, ""),
        };
        Entry {
            kind,
            path: path.into(),
            link: link.into(),
            mode: 0,
            uid: 0,
            gid: 0,
            mtime_s: 0,
            mtime_ns: 0,
            xattrs: Vec::new(),
            size: 0,
            sparse: None,
            patch: None,
            object: None,
        }
    }

    /// Returns the last entry of a layer.
    fn last(layer: &str) -> Result<Entry, LayerError> {
        let mut resolver = LinkResolver::default();
        let mut entries: Vec<Entry> = layer.split(' ').map(entry).collect();
        entries.iter_mut().try_for_each(|entry| resolver.resolve(entry))?;
        Ok(entries.pop().unwrap())
    }

    #[test]
    fn links_resolve_within_the_layer() {
        let cases = [
            ("lib>usr/lib lib/x", "usr/lib/x"),
            ("a/l>/b a/l/x", "b/x"),
            ("a/l>../../../b a/l/x", "b/x"),
            ("l>/ l/x", "x"),
            ("l>a/b m>l/.. m/x", "a/x"),
            ("l>a l/m>b a/m/x", "a/b/x"),
            ("l>a m=l m/x", "a/x"),
            ("l>a l/.wh.x", "a/.wh.x"),
            ("l>a l/.wh..wh..opq", "a/.wh..wh..opq"),
            // A target names files, not markers.
            ("l>.wh.a l/x", ".wh..wh.atoll.wh.a/x"),
            // The last name is replaced, not followed.
            ("l>a l", "l"),
            ("l>a l/ l/x", "l/x"),
            ("d/l>a d/ d/l/x", "d/a/x"),
            ("d/l>a d d/ d/l/x", "d/l/x"),
        ];
        for (layer, expected) in cases {
            assert_eq!(String::from_utf8(last(layer).unwrap().path).unwrap(), expected, "{layer}");
        }
    }

    #[test]
    fn hard_links_follow_their_targets() {
        assert_eq!(last("l>a l/x y=l/x").unwrap().link, b"a/x");
        assert_eq!(last("null! zero=null").unwrap().kind, Kind::Device);
        assert_eq!(last("null! null zero=null").unwrap().kind, Kind::HardLink);
    }

    #[test]
    fn loops_and_invalid_targets_are_rejected() {
        let long_name = format!("l>{} l/x", "n".repeat(256));
        for layer in ["l>l l/x", "l>m m>l l/x", "l>l/l l/x", "l>a\0b l/x", &long_name] {
            assert!(matches!(last(layer), Err(LayerError::Bad(_))), "{layer}");
        }
    }

    #[test]
    fn work_and_memory_are_bounded() {
        let target = "x".repeat(1 << 20);
        let mut resolver = LinkResolver::default();
        for number in 0..65 {
            resolver.resolve(&mut entry(&format!("{number}>{target}"))).unwrap();
        }
        assert!(resolver.nodes.is_empty());

        let mut resolver = LinkResolver { followed_bytes: FOLLOWED_BYTES_MAX, ..LinkResolver::default() };
        resolver.resolve(&mut entry("l>a")).unwrap();
        assert!(resolver.resolve(&mut entry("l/x")).is_err());
    }
}
