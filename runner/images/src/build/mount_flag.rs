//! Parses `RUN --mount=…`.

use super::dockerfile::Base;

/// Files that are visible to a RUN but do not become part of the image.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Mount {
    pub kind: MountKind,
    /// The mount point. Planning makes it absolute and normalized.
    pub target: String,
    /// Where the files come from. `None` means the build context for a bind, and no files for the others.
    pub from: Option<Base>,
    pub source: String,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum MountKind {
    Bind,
    /// Persists for later RUNs with the same ID.
    Cache {
        /// Never empty in a plan, where it defaults to the target.
        id: String,
        sharing: Sharing,
        mode: u32,
        uid: u32,
        gid: u32,
        is_read_only: bool,
    },
    Tmpfs,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Sharing {
    /// Concurrent RUNs share the cache, and their changes are merged.
    Shared,
    /// If the cache is in use, the RUN gets a temporary new cache.
    Private,
    /// If the cache is in use, the RUN waits.
    Locked,
}

/// The value of one flag, before variable expansion.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MountFlag(pub String);

#[derive(Debug, PartialEq, Eq)]
pub enum ParsedMount {
    /// Its `from` is not resolved yet.
    Mount(Mount),
    /// An optional secret or SSH agent. Builds have neither, so it is skipped, as in BuildKit.
    Skipped {
        /// A note for the log.
        note: String,
        /// The variable that would hold the secret. It is set, but empty.
        variable: Option<String>,
    },
}

impl MountFlag {
    fn fields(&self) -> impl Iterator<Item = (String, Option<&str>)> {
        self.0.split(',').map(|field| {
            let field = field.trim_matches('"');
            let (name, value) =
                field.split_once('=').map_or((field, None), |(name, value)| (name, Some(value)));
            (name.to_ascii_lowercase(), value)
        })
    }

    fn raw_value(&self, wanted: &str) -> Option<&str> {
        self.fields().filter(|(name, _)| name == wanted).last()?.1
    }

    /// Returns the stage or image in `from`.
    pub fn source_name(&self) -> Option<&str> {
        self.raw_value("from").filter(|name| !name.is_empty())
    }

    pub fn may_use_context(&self) -> bool {
        let may_be_bind = |kind: &str| kind.eq_ignore_ascii_case("bind") || kind.contains('$');
        self.source_name().is_none() && self.raw_value("type").is_none_or(may_be_bind)
    }

    /// Checks the flag, unless it has variables.
    pub fn check(&self) -> Result<(), String> {
        match self.0.contains('$') {
            true => Ok(()),
            false => self.parse(|raw| Ok(raw.to_owned())).map(drop),
        }
    }

    pub fn parse(&self, expand: impl Fn(&str) -> Result<String, String>) -> Result<ParsedMount, String> {
        let kind = expand(self.raw_value("type").unwrap_or("bind"))?.to_ascii_lowercase();
        let (mut target, mut source, mut id, mut variable) =
            (String::new(), String::new(), String::new(), None);
        let (mut sharing, mut mode, mut uid, mut gid) = (Sharing::Shared, 0o755, 0, 0);
        let (mut is_read_only, mut is_required) = (false, false);
        for (name, raw) in self.fields() {
            let value = || expand(raw.ok_or_else(|| format!("--mount: {name} needs a value"))?);
            let invalid = |expected: &str| format!("--mount: {name} takes {expected}");
            let boolean = || match expand(raw.unwrap_or("true"))?.to_ascii_lowercase().as_str() {
                "true" | "t" | "1" => Ok(true),
                "false" | "f" | "0" => Ok(false),
                _ => Err(invalid("true or false")),
            };
            match (name.as_str(), kind.as_str()) {
                // The size of a tmpfs is only a limit. The step's disk has its own.
                ("type", _) | ("from", "bind" | "cache") | ("size", "tmpfs") => {}
                ("target" | "dst" | "destination", _) => target = value()?,
                ("source" | "src", _) => source = value()?,
                ("id", _) => id = value()?,
                ("ro" | "readonly", _) => is_read_only = boolean()?,
                ("rw" | "readwrite", _) => is_read_only = !boolean()?,
                ("required", "secret" | "ssh") => is_required = boolean()?,
                ("env", "secret") => variable = Some(value()?).filter(|name| !name.is_empty()),
                ("sharing", "cache") => {
                    sharing = match value()?.to_ascii_lowercase().as_str() {
                        "shared" => Sharing::Shared,
                        "private" => Sharing::Private,
                        "locked" => Sharing::Locked,
                        _ => return Err(invalid("shared, private or locked")),
                    }
                }
                ("mode", "cache" | "secret" | "ssh") => {
                    let parsed = u32::from_str_radix(&value()?, 8).ok().filter(|mode| *mode <= 0o7777);
                    mode = parsed.ok_or_else(|| invalid("octal digits like 0755"))?;
                }
                ("uid", "cache" | "secret" | "ssh") => {
                    uid = value()?.parse().map_err(|_| invalid("a number"))?
                }
                ("gid", "cache" | "secret" | "ssh") => {
                    gid = value()?.parse().map_err(|_| invalid("a number"))?
                }
                _ => return Err(format!("--mount=type={kind} does not take {name}")),
            }
        }
        let mount_kind = match kind.as_str() {
            "bind" => MountKind::Bind,
            "cache" => MountKind::Cache { id, sharing, mode, uid, gid, is_read_only },
            "tmpfs" => MountKind::Tmpfs,
            "secret" | "ssh" => {
                let id = [&id, &source, &target].into_iter().find(|name| !name.is_empty());
                let id = id.map_or("default", String::as_str);
                if is_required {
                    return Err(format!(
                        "the {kind} {id} is required, but builds do not support it; copy the files from the context into an earlier stage instead"
                    ));
                }
                let note = format!("the {kind} {id} is unavailable and was skipped");
                return Ok(ParsedMount::Skipped { note, variable });
            }
            _ => {
                return Err(format!("unknown mount type {kind}; expected bind, cache, tmpfs, secret or ssh"));
            }
        };
        match target.is_empty() {
            true => Err(format!("--mount=type={kind} needs a target")),
            false => Ok(ParsedMount::Mount(Mount { kind: mount_kind, target, from: None, source })),
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn parse(flag: &str) -> Result<ParsedMount, String> {
        MountFlag(flag.to_owned()).parse(|raw| Ok(raw.to_owned()))
    }

    fn mount(flag: &str) -> Mount {
        match parse(flag) {
            Ok(ParsedMount::Mount(mount)) => mount,
            other => panic!("{flag}: {other:?}"),
        }
    }

    #[test]
    fn parses_options_of_each_mount_type() {
        let bind = mount("target=/x,source=a/b,from=img,rw");
        assert_eq!(bind.kind, MountKind::Bind);
        assert_eq!((bind.target.as_str(), bind.source.as_str()), ("/x", "a/b"));
        let cache = mount("type=cache,dst=/c,id=apt,sharing=locked,mode=0700,uid=5,gid=6").kind;
        let expected = MountKind::Cache {
            id: "apt".into(),
            sharing: Sharing::Locked,
            mode: 0o700,
            uid: 5,
            gid: 6,
            is_read_only: false,
        };
        assert_eq!(cache, expected);
        assert_eq!(mount("type=tmpfs,target=/t,size=100m").kind, MountKind::Tmpfs);
        assert!(
            matches!(parse("type=secret,id=s,target=/run/x,env=S"), Ok(ParsedMount::Skipped { note, .. }) if note.contains(" s "))
        );
        assert!(matches!(parse("type=ssh"), Ok(ParsedMount::Skipped { .. })));
    }

    #[test]
    fn invalid_options_are_named_in_error() {
        for (flag, word) in [
            ("type=nfs,target=/x", "nfs"),
            ("type=cache", "target"),
            ("source=/x", "target"),
            ("target", "needs a value"),
            ("type=tmpfs,target=/x,uid=1", "uid"),
            ("type=cache,target=/x,sharing=no", "sharing"),
            ("type=cache,target=/x,mode=9", "mode"),
            ("type=cache,target=/x,uid=-1", "uid"),
            ("type=secret,id=s,required=true", "secret s is required"),
            ("type=ssh,required", "ssh default is required"),
        ] {
            assert!(matches!(parse(flag), Err(reason) if reason.contains(word)), "{flag}");
        }
    }

    proptest! {
        #[test]
        fn parse_never_panics(flag in "(type=(bind|cache|tmpfs|secret),)?[a-z=,\"/é]{0,40}") {
            let _ = parse(&flag);
        }
    }
}
