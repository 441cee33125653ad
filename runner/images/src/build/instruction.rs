//! Parses the instructions within a stage. Variables are not expanded yet, because most need the environment of the base
//! image (see `plan`).

use serde_json::Value;

use super::flags::Flags;
use super::lines::{HereDoc, HereDocStart, Line, first_word};
use super::mount_flag::MountFlag;
use super::word_expansion::{Quotes, Words, pairs};
use super::{BuildError, healthcheck};

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ParsedInstruction {
    pub line: usize,
    /// The instruction on one line, for the log.
    pub text: String,
    pub kind: InstructionKind,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum InstructionKind {
    Arg(Vec<(String, Option<String>)>),
    Env(Vec<(String, String)>),
    Label(Vec<(String, String)>),
    WorkDir(String),
    User(String),
    Run(Run),
    Copy(Copy),
    Entrypoint(Command),
    Cmd(Command),
    Shell(Vec<String>),
    Expose(Vec<String>),
    Volume(Vec<String>),
    StopSignal(String),
    Healthcheck(Value),
    Maintainer(String),
    /// An instruction for builds that start from this image, with its text.
    OnBuild(String, Box<InstructionKind>),
    /// Fails the build with this reason, unless its stage is skipped.
    Unsupported(String),
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Command {
    /// The program and its arguments.
    Exec(Vec<String>),
    /// A command line for the SHELL.
    Shell(String),
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Run {
    pub command: Command,
    /// Whether the command is a here-document that starts with `#!` and runs as a standalone script.
    pub script: bool,
    pub network: Network,
    pub mounts: Vec<MountFlag>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Network {
    Open,
    Blocked,
}

/// COPY or ADD.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Copy {
    pub is_add: bool,
    /// A stage or an image. `None` means the build context.
    pub from: Option<String>,
    /// The index of the only uploaded context to copy from. See [`super::preselected`].
    pub archive: Option<usize>,
    /// Paths and URLs.
    pub sources: Vec<String>,
    pub here_docs: Vec<HereDoc>,
    /// The expected digest of the only URL's content.
    pub checksum: Option<String>,
    /// Patterns of files to leave out. As in BuildKit, they have no variables.
    pub exclude: Vec<String>,
    /// Whether sources keep their parent directories at the destination.
    pub parents: bool,
    pub link: bool,
    pub dest: String,
    pub chown: Option<String>,
    pub chmod: Option<String>,
    pub unpack: Option<bool>,
}

impl ParsedInstruction {
    pub fn parse(line: &Line, escape: char) -> Result<ParsedInstruction, BuildError> {
        let kind = parse(&line.text, &line.here_docs, escape)
            .map_err(|reason| BuildError::at(line.number, reason))?;
        let text = line.text.split_whitespace().collect::<Vec<_>>().join(" ");
        Ok(ParsedInstruction { line: line.number, text, kind })
    }
}

impl InstructionKind {
    /// Returns the stages and images that the instruction reads.
    pub fn sources(&self) -> Vec<&str> {
        match self {
            InstructionKind::Copy(copy) => copy.from.as_deref().into_iter().collect(),
            InstructionKind::Run(run) => run.mounts.iter().filter_map(MountFlag::source_name).collect(),
            _ => Vec::new(),
        }
    }

    pub fn may_use_context(&self) -> bool {
        match self {
            InstructionKind::Copy(copy) => {
                copy.from.is_none() && !copy.sources.iter().all(|source| is_url(source))
            }
            InstructionKind::Run(run) => run.mounts.iter().any(MountFlag::may_use_context),
            _ => false,
        }
    }

    /// Finds the errors that do not depend on the environment.
    pub fn check(&self, escape: char) -> Result<(), String> {
        // Every name counts as set, so that `${NAME:?}` does not fail.
        let expand = |raw: &str| Words::new(escape, Quotes::Process).expand(raw, &|_| Some("x".into()));
        let raw: Vec<&String> = match self {
            InstructionKind::Arg(pairs) => pairs.iter().filter_map(|(_, value)| value.as_ref()).collect(),
            InstructionKind::Env(pairs) | InstructionKind::Label(pairs) => {
                pairs.iter().flat_map(|(name, value)| [name, value]).collect()
            }
            InstructionKind::WorkDir(word)
            | InstructionKind::User(word)
            | InstructionKind::StopSignal(word) => {
                vec![word]
            }
            InstructionKind::Expose(words) | InstructionKind::Volume(words) => words.iter().collect(),
            InstructionKind::Copy(copy) => {
                copy.sources.iter().try_for_each(|source| copy.check_source(source))?;
                let flags = [&copy.chown, &copy.chmod].into_iter().flatten();
                copy.sources.iter().chain([&copy.dest]).chain(flags).collect()
            }
            InstructionKind::Run(run) => return run.mounts.iter().try_for_each(MountFlag::check),
            InstructionKind::Unsupported(reason) => return Err(reason.clone()),
            InstructionKind::Entrypoint(_)
            | InstructionKind::Cmd(_)
            | InstructionKind::Shell(_)
            | InstructionKind::Healthcheck(_)
            | InstructionKind::Maintainer(_)
            | InstructionKind::OnBuild(..) => Vec::new(),
        };
        raw.into_iter().try_for_each(|raw| expand(raw).map(drop))
    }
}

impl Command {
    pub fn parse(text: &str) -> Result<Command, String> {
        Ok(json_array(text)?.map_or_else(|| Command::Shell(text.to_owned()), Command::Exec))
    }
}

impl Copy {
    pub fn check_source(&self, source: &str) -> Result<(), String> {
        let is_git = match is_url(source) {
            true => source.split(['?', '#']).next().is_some_and(|page| page.ends_with(".git")),
            false => ["git@", "git://", "ssh://"]
                .iter()
                .any(|start| source.starts_with(start) && source.contains(':')),
        };
        match (self.is_add, is_git, is_url(source)) {
            (true, true, _) => Err("ADD of a git repository is not supported: RUN git clone".into()),
            (false, _, true) => Err("COPY does not download URLs: use ADD".into()),
            _ => Ok(()),
        }
    }
}

pub fn is_url(source: &str) -> bool {
    source.starts_with("http://") || source.starts_with("https://")
}

fn parse(text: &str, here_docs: &[HereDoc], escape: char) -> Result<InstructionKind, String> {
    let (word, rest) = first_word(text);
    let keyword = word.to_ascii_uppercase();
    let (mut flags, arguments) = Flags::split(&keyword, rest, escape);
    let required = || match arguments.is_empty() {
        true => Err(format!("{keyword} needs an argument")),
        false => Ok(arguments),
    };
    let kind = match keyword.as_str() {
        "ARG" => {
            let pairs = pairs(required()?, escape)?;
            if pairs.iter().any(|(name, _)| name.is_empty()) {
                return Err("ARG needs a name".into());
            }
            InstructionKind::Arg(pairs)
        }
        "ENV" => InstructionKind::Env(assignments(&keyword, required()?, escape)?),
        "LABEL" => InstructionKind::Label(assignments(&keyword, required()?, escape)?),
        "WORKDIR" => InstructionKind::WorkDir(required()?.to_owned()),
        "USER" => InstructionKind::User(required()?.to_owned()),
        "RUN" => run(&mut flags, arguments, here_docs)?,
        "COPY" | "ADD" => InstructionKind::Copy(copy(&keyword, &mut flags, arguments, here_docs)?),
        "ENTRYPOINT" => InstructionKind::Entrypoint(Command::parse(arguments)?),
        "CMD" => InstructionKind::Cmd(Command::parse(arguments)?),
        "SHELL" => InstructionKind::Shell(
            json_array(arguments)?
                .filter(|argv| !argv.is_empty())
                .ok_or(r#"SHELL takes a JSON array like ["/bin/bash", "-c"]"#)?,
        ),
        "EXPOSE" => InstructionKind::Expose(words(required()?)),
        "VOLUME" => InstructionKind::Volume(json_array(required()?)?.unwrap_or_else(|| words(arguments))),
        "STOPSIGNAL" => InstructionKind::StopSignal(required()?.to_owned()),
        "HEALTHCHECK" => InstructionKind::Healthcheck(healthcheck::parse(&mut flags, arguments)?),
        "MAINTAINER" => InstructionKind::Maintainer(required()?.to_owned()),
        "ONBUILD" => match first_word(required()?).0.to_ascii_uppercase().as_str() {
            trigger @ ("ONBUILD" | "FROM" | "MAINTAINER") => {
                return Err(format!("ONBUILD does not take {trigger}"));
            }
            _ => InstructionKind::OnBuild(
                with_here_docs(arguments, here_docs),
                Box::new(parse(arguments, here_docs, escape)?),
            ),
        },
        _ => return Err(format!("unknown instruction {word}")),
    };
    flags.finish()?;
    Ok(kind)
}

fn words(text: &str) -> Vec<String> {
    text.split_whitespace().map(str::to_owned).collect()
}

/// Returns `None` if the text is not a JSON array.
fn json_array(text: &str) -> Result<Option<Vec<String>>, String> {
    let Ok(array @ Value::Array(_)) = serde_json::from_str(text) else { return Ok(None) };
    serde_json::from_value(array).map_err(|_| "a JSON array may contain only strings".to_owned())
}

fn with_here_docs(text: &str, here_docs: &[HereDoc]) -> String {
    here_docs.iter().fold(text.to_owned(), |text, doc| text + "\n" + &doc.body + &doc.name)
}

fn assignments(keyword: &str, text: &str, escape: char) -> Result<Vec<(String, String)>, String> {
    let pairs = pairs(text, escape)?;
    // Legacy syntax: everything after the first word is the value.
    if pairs.first().is_some_and(|(_, value)| value.is_none()) {
        return match first_word(text) {
            (_, "") => Err(format!("{keyword} needs a name and a value")),
            (name, value) => Ok(vec![(name.to_owned(), value.to_owned())]),
        };
    }
    let assignment = |(name, value): (String, Option<String>)| match value {
        Some(value) if !name.is_empty() => Ok((name, value)),
        _ => Err(format!("{keyword} takes name=value, which {name} is not")),
    };
    pairs.into_iter().map(assignment).collect()
}

fn run(flags: &mut Flags, arguments: &str, here_docs: &[HereDoc]) -> Result<InstructionKind, String> {
    let mounts = flags.take_all("mount")?.into_iter().map(MountFlag).collect();
    let (network, security, devices) =
        (flags.take("network")?, flags.take("security")?, flags.take_all("device")?);
    let unsupported = |flag, value: &str| {
        Ok(InstructionKind::Unsupported(format!("RUN --{flag}={value} is not supported")))
    };
    let network = match network.as_deref() {
        None | Some("default") => Network::Open,
        Some("none") => Network::Blocked,
        Some(other) => return unsupported("network", other),
    };
    if let Some(mode) = security.filter(|mode| mode != "sandbox") {
        return unsupported("security", &mode);
    }
    if let Some(device) = devices.first() {
        return unsupported("device", device);
    }
    let (command, script) = match here_docs {
        [] => (Command::parse(arguments)?, false),
        [doc] if HereDocStart::parse(arguments).is_some() => {
            (Command::Shell(doc.body.clone()), doc.body.starts_with("#!"))
        }
        // The shell reads the here-documents itself.
        _ => (Command::Shell(with_here_docs(arguments, here_docs)), false),
    };
    Ok(InstructionKind::Run(Run { command, script, network, mounts }))
}

fn copy(keyword: &str, flags: &mut Flags, arguments: &str, here_docs: &[HereDoc]) -> Result<Copy, String> {
    let mut sources = json_array(arguments)?.unwrap_or_else(|| words(arguments));
    let dest = sources.pop().filter(|dest| !sources.is_empty() && HereDocStart::parse(dest).is_none());
    sources.retain(|source| here_docs.is_empty() || HereDocStart::parse(source).is_none());
    let mut copy = Copy {
        is_add: keyword == "ADD",
        sources,
        here_docs: here_docs.to_vec(),
        dest: dest.ok_or_else(|| format!("{keyword} needs a source and a destination"))?,
        chown: flags.take("chown")?,
        chmod: flags.take("chmod")?,
        exclude: flags.take_all("exclude")?,
        link: flags.take_bool("link")?.unwrap_or(false),
        ..Copy::default()
    };
    if copy.is_add {
        copy.checksum = flags.take("checksum")?;
        copy.unpack = flags.take_bool("unpack")?;
        // This flag affects only git repositories, which are refused.
        flags.take_bool("keep-git-dir")?;
    } else {
        copy.from = flags.take("from")?;
        copy.parents = flags.take_bool("parents")?.unwrap_or(false);
        let archive = flags.take("atoll-archive")?.map(|index| index.parse());
        copy.archive = archive.transpose().map_err(|_| "--atoll-archive takes a number")?;
    }
    Ok(copy)
}
