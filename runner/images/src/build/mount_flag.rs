//! Parses `RUN --mount=…`. Variables in its values are not expanded yet.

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

/// The result of parsing one flag.
#[derive(Debug, PartialEq, Eq)]
pub enum ParsedMount {
    Mount(Mount),
    /// A secret or SSH agent mount. Builds have neither, so it is skipped, as in BuildKit. Holds a note for
    /// the log.
    Skipped(String),
}

impl Mount {
    /// Parses one flag. `base_of` resolves the name in `from`.
    pub fn parse<E>(
        flag: &str,
        base_of: impl Fn(&str) -> Result<Base, E>,
    ) -> Result<ParsedMount, MountError<E>> {
        let mut fields: Vec<(String, Option<&str>)> = Vec::new();
        for field in flag.split(',') {
            let field = field.trim_matches('"');
            let (name, value) =
                field.split_once('=').map_or((field, None), |(name, value)| (name, Some(value)));
            fields.push((name.to_ascii_lowercase(), value));
        }
        let kind =
            fields.iter().find(|(name, _)| name == "type").and_then(|(_, value)| *value).unwrap_or("bind");
        let mut mount = Mount {
            kind: match kind {
                "bind" => MountKind::Bind,
                "cache" => {
                    let sharing = Sharing::Shared;
                    MountKind::Cache { id: String::new(), sharing, mode: 0o755, uid: 0, gid: 0 }
                }
                "tmpfs" => MountKind::Tmpfs,
                "secret" | "ssh" => return skip_unsupported(kind, &fields),
                other => {
                    return invalid(format!(
                        "unknown mount type {other}; expected bind, cache, tmpfs, secret or ssh"
                    ));
                }
            },
            target: String::new(),
            from: None,
            source: String::new(),
        };
        for (name, value) in &fields {
            let value = || value.ok_or_else(|| MountError::Invalid(format!("--mount: {name} needs a value")));
            match (name.as_str(), &mut mount.kind) {
                ("type", _) => {}
                ("target" | "dst" | "destination", _) => mount.target = value()?.to_owned(),
                ("source" | "src", MountKind::Bind | MountKind::Cache { .. }) => {
                    mount.source = value()?.to_owned();
                }
                ("from", MountKind::Bind | MountKind::Cache { .. }) => {
                    mount.from = Some(base_of(value()?).map_err(MountError::From)?);
                }
                // Accepted without effect: writes to a bind are always discarded, and those to a cache always kept.
                ("ro" | "readonly" | "rw" | "readwrite", MountKind::Bind | MountKind::Cache { .. }) => {}
                ("size", MountKind::Tmpfs) => {}
                ("id", MountKind::Cache { id, .. }) => *id = value()?.to_owned(),
                ("sharing", MountKind::Cache { sharing, .. }) => {
                    *sharing = match value()? {
                        "shared" => Sharing::Shared,
                        "private" => Sharing::Private,
                        "locked" => Sharing::Locked,
                        other => {
                            return invalid(format!(
                                "--mount: sharing must be shared, private or locked, not {other}"
                            ));
                        }
                    }
                }
                ("mode", MountKind::Cache { mode, .. }) => {
                    let parsed = u32::from_str_radix(value()?, 8).ok().filter(|mode| *mode <= 0o7777);
                    *mode = parsed.ok_or_else(|| {
                        MountError::Invalid("--mount: mode takes octal digits like 0755".into())
                    })?;
                }
                ("uid", MountKind::Cache { uid, .. }) => *uid = number("uid", value()?)?,
                ("gid", MountKind::Cache { gid, .. }) => *gid = number("gid", value()?)?,
                (name, _) => return invalid(format!("--mount=type={kind} does not take {name}")),
            }
        }
        match mount.target.is_empty() {
            true => invalid(format!("--mount=type={kind} needs a target")),
            false => Ok(ParsedMount::Mount(mount)),
        }
    }
}

#[derive(Debug, PartialEq, Eq)]
pub enum MountError<E> {
    Invalid(String),
    /// `from` could not be resolved.
    From(E),
}

fn invalid<T, E>(reason: String) -> Result<T, MountError<E>> {
    Err(MountError::Invalid(reason))
}

fn number<E>(name: &str, text: &str) -> Result<u32, MountError<E>> {
    text.parse().map_err(|_| MountError::Invalid(format!("--mount: {name} takes a number, not {text}")))
}

fn skip_unsupported<E>(kind: &str, fields: &[(String, Option<&str>)]) -> Result<ParsedMount, MountError<E>> {
    let is_required =
        fields.iter().any(|(name, value)| name == "required" && value.is_none_or(|value| value != "false"));
    let id = fields.iter().find(|(name, _)| name == "id").and_then(|(_, value)| *value).unwrap_or("default");
    match is_required {
        true => invalid(format!(
            "the {kind} {id} is required, but builds do not support it; copy the files from the context into an earlier stage instead"
        )),
        false => Ok(ParsedMount::Skipped(format!("the {kind} {id} is unavailable and was skipped"))),
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn parse(flag: &str) -> Result<ParsedMount, MountError<()>> {
        Mount::parse(flag, |name| match name {
            "nobody" => Err(()),
            name => Ok(Base::Image(name.to_owned())),
        })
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
        assert_eq!((bind.kind, bind.from), (MountKind::Bind, Some(Base::Image("img".into()))));
        assert_eq!((bind.target.as_str(), bind.source.as_str()), ("/x", "a/b"));
        let cache = mount("type=cache,dst=/c,id=apt,sharing=locked,mode=0700,uid=5,gid=6").kind;
        let expected =
            MountKind::Cache { id: "apt".into(), sharing: Sharing::Locked, mode: 0o700, uid: 5, gid: 6 };
        assert_eq!(cache, expected);
        assert_eq!(mount("type=tmpfs,target=/t,size=100m").kind, MountKind::Tmpfs);
        assert!(
            matches!(parse("type=secret,id=s,target=/run/x,env=S"), Ok(ParsedMount::Skipped(reason)) if reason.contains(" s "))
        );
        assert!(matches!(parse("type=ssh"), Ok(ParsedMount::Skipped(_))));
    }

    #[test]
    fn invalid_options_are_named_in_error() {
        for (flag, word) in [
            ("type=nfs,target=/x", "nfs"),
            ("type=cache", "target"),
            ("source=/x", "target"),
            ("target", "needs a value"),
            ("type=tmpfs,target=/x,id=y", "id"),
            ("type=cache,target=/x,sharing=no", "sharing"),
            ("type=cache,target=/x,mode=9", "mode"),
            ("type=cache,target=/x,uid=-1", "uid"),
            ("type=secret,id=s,required=true", "secret s is required"),
            ("type=ssh,required", "ssh default is required"),
        ] {
            assert!(
                matches!(parse(flag), Err(MountError::Invalid(reason)) if reason.contains(word)),
                "{flag}"
            );
        }
        assert_eq!(parse("target=/x,from=nobody"), Err(MountError::From(())));
    }

    proptest! {
        #[test]
        fn parse_never_panics(flag in "(type=(bind|cache|tmpfs|secret),)?[a-z=,\"/é]{0,40}") {
            let _ = parse(&flag);
        }
    }
}
