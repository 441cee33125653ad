//! Reads and checks a whole Dockerfile, so that errors are reported with their line before anything runs.
//!
//! Variables are not expanded yet: most need the environment of the base image (see `plan`).

use std::collections::BTreeMap;

use parse_dockerfile as parse;
use parse_dockerfile::Instruction;

use super::BuildError;
use super::lines::{HEREDOC_MARKER, HereDoc, Joined, join};
use super::mount_flag::{Mount, MountError, MountKind, ParsedMount};
use super::word_expansion::{Quotes, Words, pairs};

pub const STAGES_MAX: usize = 64;
pub const INSTRUCTIONS_MAX: usize = 2048;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Program {
    pub escape: char,
    /// Arguments declared before the first FROM, with their values, and those that BuildKit predefines.
    pub global_args: BTreeMap<String, String>,
    pub stages: Vec<Stage>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Stage {
    pub line: usize,
    pub name: Option<String>,
    pub base: Base,
    pub instructions: Vec<ParsedInstruction>,
}

impl Program {
    pub fn base_image(&self) -> Option<&str> {
        let mut stage = self.stages.last()?;
        loop {
            match &stage.base {
                Base::Scratch => return None,
                Base::Stage(earlier) => stage = &self.stages[*earlier],
                Base::Image(name) => return Some(name),
            }
        }
    }

    pub fn uses_context(&self) -> bool {
        self.stages.iter().flat_map(|stage| &stage.instructions).any(|parsed| match &parsed.kind {
            InstructionKind::Copy(copy) => copy.from.is_none() && !copy.sources.is_empty(),
            InstructionKind::Run(run) => {
                run.mounts.iter().any(|mount| mount.kind == MountKind::Bind && mount.from.is_none())
            }
            _ => false,
        })
    }
}

/// The base of a stage, or the source of a COPY or mount.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Base {
    Scratch,
    /// The index of an earlier stage.
    Stage(usize),
    Image(String),
}

/// A parsed instruction, before variable expansion.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ParsedInstruction {
    pub line: usize,
    /// The instruction on one line, for the log.
    pub text: String,
    pub kind: InstructionKind,
    /// Log notes about parts of the instruction that have no effect.
    pub notes: Vec<String>,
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
    /// The text of an instruction for builds that start from this image.
    OnBuild(String),
    /// Has no effect. The instruction's note explains why.
    Ignored,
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
    pub mounts: Vec<Mount>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Network {
    Open,
    Blocked,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Copy {
    /// `None`: the build context.
    pub from: Option<Base>,
    /// The index of the only uploaded context to copy from. See [`super::preselected`].
    pub archive: Option<usize>,
    pub sources: Vec<String>,
    pub here_docs: Vec<HereDoc>,
    /// Only for ADD: downloaded before the step.
    pub urls: Vec<String>,
    /// The expected digest of the only URL's content.
    pub checksum: Option<String>,
    /// Patterns of files to leave out.
    pub exclude: Vec<String>,
    /// Whether sources keep their parent directories at the destination.
    pub parents: bool,
    pub dest: String,
    pub chown: Option<String>,
    pub chmod: Option<String>,
    /// Only for ADD: whether local archives are unpacked.
    pub unpack: bool,
}

/// Parses a Dockerfile. `build_args` override the defaults of ARGs with the same name.
pub(crate) fn read(text: &str, build_args: &BTreeMap<String, String>) -> Result<Program, BuildError> {
    let joined = join(text)?;
    let dockerfile = parse::parse(&joined.text).map_err(|error| {
        let message = error.to_string();
        // The crate ends its message with the position, which `BuildError` already has.
        let reason = message.rsplit_once(" (line").map_or(message.as_str(), |(reason, _)| reason);
        let reason = reason.rsplit_once(" at line").map_or(reason, |(reason, _)| reason);
        BuildError::at(error.line(), reason)
    })?;
    if dockerfile.instructions.len() > INSTRUCTIONS_MAX {
        return Err(BuildError::at(1, format!("more than {INSTRUCTIONS_MAX} instructions")));
    }
    let mut reader = Reader { joined: &joined, stages: Vec::new() };
    let mut global_args = platform_args();
    for arg in dockerfile.global_args() {
        reader.global_arg(arg, build_args, &mut global_args)?;
    }
    for stage in dockerfile.stages() {
        let read = reader.stage(&stage, &global_args)?;
        reader.stages.push(read);
        if reader.stages.len() > STAGES_MAX {
            return Err(BuildError::at(1, format!("more than {STAGES_MAX} stages")));
        }
    }
    Ok(Program { escape: joined.escape, global_args, stages: reader.stages })
}

/// The arguments that BuildKit predefines for every Dockerfile.
fn platform_args() -> BTreeMap<String, String> {
    let arch = host_architecture();
    let mut args = BTreeMap::new();
    for side in ["TARGET", "BUILD"] {
        args.insert(format!("{side}PLATFORM"), format!("linux/{arch}"));
        args.insert(format!("{side}OS"), "linux".into());
        args.insert(format!("{side}ARCH"), arch.into());
    }
    args
}

/// This machine's architecture, as OCI names it.
pub fn host_architecture() -> &'static str {
    match std::env::consts::ARCH {
        "x86_64" => "amd64",
        "aarch64" => "arm64",
        other => other,
    }
}

struct Reader<'a> {
    joined: &'a Joined,
    stages: Vec<Stage>,
}

impl Reader<'_> {
    fn words(&self) -> Words {
        Words::new(self.joined.escape, Quotes::Process)
    }

    fn global_arg(
        &self,
        arg: &parse::ArgInstruction<'_>,
        build_args: &BTreeMap<String, String>,
        args: &mut BTreeMap<String, String>,
    ) -> Result<(), BuildError> {
        let line = self.joined.line_of(arg.arg.span.start);
        for (name, default) in self.arg_pairs(line, &arg.arguments.value)? {
            let value = match (build_args.get(&name), default) {
                (Some(value), _) => Some(value.clone()),
                (None, Some(raw)) => Some(
                    self.words()
                        .expand(&raw, &|name| args.get(name).cloned())
                        .map_err(|reason| BuildError::at(line, reason))?,
                ),
                (None, None) => None,
            };
            if let Some(value) = value {
                args.insert(name, value);
            }
        }
        Ok(())
    }

    fn stage(
        &self,
        stage: &parse::Stage<'_, '_>,
        global_args: &BTreeMap<String, String>,
    ) -> Result<Stage, BuildError> {
        let line = self.joined.line_of(stage.from.from.span.start);
        let expand = |raw: &str| {
            self.words()
                .expand(raw, &|name| global_args.get(name).cloned())
                .map_err(|reason| BuildError::at(line, reason))
        };
        for flag in &stage.from.options {
            let value = flag.value.as_ref().map(|value| expand(&value.value)).transpose()?;
            let host_platform = format!("linux/{}", host_architecture());
            match (&*flag.name.value, value.as_deref()) {
                ("platform", Some(platform)) if platform == host_platform || platform.is_empty() => {}
                ("platform", Some(platform)) => {
                    return Err(BuildError::at(
                        line,
                        format!("platform {platform}: this node builds for {host_platform}"),
                    ));
                }
                (name, _) => return Err(BuildError::at(line, format!("FROM has no flag --{name}"))),
            }
        }
        let reference = expand(&stage.from.image.value)?;
        if reference.is_empty() {
            return Err(BuildError::at(line, format!("FROM {} names no image", stage.from.image.value)));
        }
        let name = stage.from.as_.as_ref().map(|(_, name)| name.value.to_ascii_lowercase());
        if let Some(name) = &name {
            let is_name = name.starts_with(|c: char| c.is_ascii_lowercase())
                && name.chars().all(|c| c.is_ascii_alphanumeric() || matches!(c, '_' | '-' | '.'));
            if !is_name {
                return Err(BuildError::at(
                    line,
                    format!("{name} is not a valid stage name: [a-z][a-z0-9-_.]*"),
                ));
            }
        }
        let instructions: Result<Vec<ParsedInstruction>, BuildError> =
            stage.instructions.iter().map(|instruction| self.instruction(instruction)).collect();
        Ok(Stage { line, name, base: self.base(&reference), instructions: instructions? })
    }

    /// Resolves the name in a FROM. Unlike in `COPY --from`, a number does not refer to a stage.
    fn base(&self, reference: &str) -> Base {
        let wanted = reference.to_ascii_lowercase();
        match self.stages.iter().position(|stage| stage.name.as_ref() == Some(&wanted)) {
            Some(index) => Base::Stage(index),
            None if reference == "scratch" => Base::Scratch,
            None => Base::Image(reference.to_owned()),
        }
    }

    fn instruction(&self, instruction: &Instruction<'_>) -> Result<ParsedInstruction, BuildError> {
        let span = start_of(instruction);
        let line = self.joined.line_of(span);
        let invalid = |reason: &str| BuildError::at(line, reason);
        let mut notes = Vec::new();
        let kind = match instruction {
            Instruction::Arg(arg) => InstructionKind::Arg(self.arg_pairs(line, &arg.arguments.value)?),
            Instruction::Env(env) => InstructionKind::Env(self.pairs(line, "ENV", &env.arguments.value)?),
            Instruction::Label(label) => {
                InstructionKind::Label(self.pairs(line, "LABEL", &label.arguments.value)?)
            }
            Instruction::Workdir(dir) => InstructionKind::WorkDir(dir.arguments.value.to_string()),
            Instruction::User(user) => InstructionKind::User(user.arguments.value.to_string()),
            Instruction::Run(run) => InstructionKind::Run(self.run(line, run, &mut notes)?),
            Instruction::Copy(copy) => {
                let sources = Sources { flags: &copy.options, src: &copy.src, dest: &copy.dest.value };
                InstructionKind::Copy(self.copy(line, "COPY", sources)?)
            }
            Instruction::Add(add) => {
                let sources = Sources { flags: &add.options, src: &add.src, dest: &add.dest.value };
                InstructionKind::Copy(self.copy(line, "ADD", sources)?)
            }
            Instruction::Entrypoint(entrypoint) => {
                InstructionKind::Entrypoint(command(&entrypoint.arguments))
            }
            Instruction::Cmd(cmd) => InstructionKind::Cmd(command(&cmd.arguments)),
            Instruction::Shell(shell) => {
                InstructionKind::Shell(shell.arguments.iter().map(|word| word.value.to_string()).collect())
            }
            Instruction::Expose(expose) => {
                InstructionKind::Expose(expose.arguments.iter().map(|port| port.value.to_string()).collect())
            }
            Instruction::Volume(volume) => {
                let (parse::JsonOrStringArray::String(words)
                | parse::JsonOrStringArray::Json(parse::Spanned { value: words, .. })) = &volume.arguments;
                notes.push("VOLUME is recorded and makes no volume".to_owned());
                InstructionKind::Volume(words.iter().map(|word| word.value.to_string()).collect())
            }
            Instruction::Stopsignal(signal) => {
                InstructionKind::StopSignal(signal.arguments.value.to_string())
            }
            Instruction::Healthcheck(_) => {
                notes.push(
                    "HEALTHCHECK is ignored, because the sandbox's daemon reports readiness".to_owned(),
                );
                InstructionKind::Ignored
            }
            Instruction::Maintainer(_) => {
                notes.push("MAINTAINER is ignored; use LABEL".to_owned());
                InstructionKind::Ignored
            }
            Instruction::Onbuild(onbuild) => {
                if matches!(*onbuild.instruction, Instruction::Onbuild(_) | Instruction::From(_)) {
                    return Err(invalid("ONBUILD takes neither FROM nor ONBUILD"));
                }
                self.instruction(&onbuild.instruction)?;
                let text = self.joined.text.lines().nth(line - 1).unwrap_or_default().trim();
                if text.contains(HEREDOC_MARKER) || text.contains("<<") {
                    return Err(invalid("ONBUILD with a here-document is not supported"));
                }
                InstructionKind::OnBuild(text["ONBUILD".len()..].trim().to_owned())
            }
            Instruction::From(_) => return Err(invalid("FROM within a stage")),
            _ => return Err(invalid("unknown instruction")),
        };
        let text = self.joined.text.lines().nth(line - 1).unwrap_or_default();
        let text = text.split_whitespace().collect::<Vec<_>>().join(" ").replace(HEREDOC_MARKER, "<<");
        let parsed = ParsedInstruction { line, text, kind, notes };
        parsed.check_words(self.joined.escape)?;
        Ok(parsed)
    }

    fn arg_pairs(&self, line: usize, text: &str) -> Result<Vec<(String, Option<String>)>, BuildError> {
        let pairs = pairs(text, self.joined.escape).map_err(|reason| BuildError::at(line, reason))?;
        match pairs.iter().find(|(name, _)| name.is_empty()) {
            Some(_) => Err(BuildError::at(line, "ARG needs a name")),
            None => Ok(pairs),
        }
    }

    fn pairs(&self, line: usize, keyword: &str, text: &str) -> Result<Vec<(String, String)>, BuildError> {
        let invalid = |reason: String| BuildError::at(line, reason);
        let pairs = pairs(text, self.joined.escape).map_err(invalid)?;
        // Legacy syntax: everything after the first word is the value.
        if pairs.first().is_some_and(|(_, value)| value.is_none()) {
            let text = text.trim();
            let (name, value) = text
                .split_once(char::is_whitespace)
                .ok_or_else(|| invalid(format!("{keyword} needs a name and a value")))?;
            return Ok(vec![(name.to_owned(), value.trim_start().to_owned())]);
        }
        pairs
            .into_iter()
            .map(|(name, value)| match value {
                Some(value) if !name.is_empty() => Ok((name, value)),
                _ => Err(invalid(format!("{keyword} takes name=value, which {name} is not"))),
            })
            .collect()
    }

    fn here_docs(&self, line: usize) -> impl Iterator<Item = &HereDoc> {
        self.joined.here_docs.iter().filter(move |(doc_line, _)| *doc_line == line).map(|(_, doc)| doc)
    }

    fn run(
        &self,
        line: usize,
        run: &parse::RunInstruction<'_>,
        notes: &mut Vec<String>,
    ) -> Result<Run, BuildError> {
        let (mut network, mut mounts) = (Network::Open, Vec::new());
        for flag in &run.options {
            let value = flag.value.as_ref().map(|value| &*value.value).unwrap_or_default();
            let invalid = |reason: String| Err(BuildError::at(line, reason));
            match &*flag.name.value {
                "network" if value == "none" => network = Network::Blocked,
                "network" if value == "default" => {}
                "security" if value == "sandbox" => {}
                "mount" => match Mount::parse(value, |from| self.copy_from(line, from)) {
                    Ok(ParsedMount::Mount(mount)) => mounts.push(mount),
                    Ok(ParsedMount::Skipped(note)) => notes.push(note),
                    Err(MountError::Invalid(reason)) => return invalid(reason),
                    Err(MountError::From(error)) => return Err(error),
                },
                name @ ("network" | "security") => {
                    return invalid(format!("RUN --{name}={value} is not supported"));
                }
                name => return invalid(format!("RUN has no flag --{name}")),
            }
        }
        let build_run = |command, script| Ok(Run { command, script, network, mounts });
        let mut docs = self.here_docs(line).peekable();
        let shell = match command(&run.arguments) {
            exec @ Command::Exec(_) => return build_run(exec, false),
            Command::Shell(text) => text,
        };
        if docs.peek().is_none() {
            if shell.trim().is_empty() {
                return Err(BuildError::at(line, "RUN needs a command"));
            }
            return build_run(Command::Shell(shell), false);
        }
        let is_alone = shell.split_whitespace().count() == 1
            && shell.trim_start_matches(|c: char| c.is_ascii_digit()).starts_with(HEREDOC_MARKER);
        if is_alone && let Some(doc) = docs.next() {
            let script = doc.body.starts_with("#!");
            return build_run(Command::Shell(doc.body.clone()), script);
        }
        // The shell reads the here-documents itself.
        let mut text = shell.replace(HEREDOC_MARKER, "<<");
        for doc in docs {
            text.push_str(&format!("\n{}{}", doc.body, doc.name));
        }
        build_run(Command::Shell(text), false)
    }

    fn copy(&self, line: usize, keyword: &str, parsed: Sources<'_, '_>) -> Result<Copy, BuildError> {
        let invalid = |reason: String| BuildError::at(line, reason);
        let mut copy = Copy {
            from: None,
            archive: None,
            sources: Vec::new(),
            here_docs: Vec::new(),
            urls: Vec::new(),
            checksum: None,
            exclude: Vec::new(),
            parents: false,
            dest: parsed.dest.to_owned(),
            chown: None,
            chmod: None,
            unpack: keyword == "ADD",
        };
        for flag in parsed.flags {
            let value = flag.value.as_ref().map(|value| value.value.to_string());
            match (&*flag.name.value, value) {
                ("from", Some(from)) if keyword == "COPY" => copy.from = Some(self.copy_from(line, &from)?),
                ("atoll-archive", Some(index)) if keyword == "COPY" => {
                    let index =
                        index.parse().map_err(|_| invalid("--atoll-archive takes a number".into()))?;
                    copy.archive = Some(index);
                }
                ("chown", Some(owner)) => copy.chown = Some(owner),
                ("chmod", Some(mode)) => copy.chmod = Some(mode),
                ("exclude", Some(pattern)) => copy.exclude.push(pattern),
                ("parents", value) if keyword == "COPY" => copy.parents = value.as_deref() != Some("false"),
                ("checksum", Some(checksum)) if keyword == "ADD" => copy.checksum = Some(checksum),
                ("unpack", value) if keyword == "ADD" => copy.unpack = value.as_deref() != Some("false"),
                // `--link` is only a hint about caching.
                ("link", _) => {}
                (name, _) => return Err(invalid(format!("{keyword} --{name} is not supported"))),
            }
        }
        let mut docs = self.here_docs(line);
        for source in parsed.src {
            let parse::Source::Path(path) = source else {
                return Err(invalid("invalid here-document".into()));
            };
            let path = path.value.to_string();
            if path.contains(HEREDOC_MARKER) {
                copy.here_docs.extend(docs.next().cloned());
                continue;
            }
            let is_url = path.starts_with("http://") || path.starts_with("https://");
            let page = path.split(['?', '#']).next().unwrap_or_default();
            if keyword == "ADD"
                && (page.ends_with(".git") || path.starts_with("git@") || path.contains("git://"))
            {
                return Err(invalid("ADD of a git repository is not supported: RUN git clone".into()));
            }
            match keyword == "ADD" && is_url {
                true => copy.urls.push(path),
                false => copy.sources.push(path),
            }
        }
        if copy.checksum.is_some() && (copy.urls.len() != 1 || copy.sources.len() + copy.here_docs.len() > 0)
        {
            return Err(invalid("ADD --checksum is for one URL".into()));
        }
        if !copy.urls.is_empty()
            && parsed.flags.iter().any(|flag| &*flag.name.value == "unpack")
            && copy.unpack
        {
            return Err(invalid("ADD --unpack of a URL is not supported: unpack it with RUN".into()));
        }
        let several = copy.sources.len() + copy.here_docs.len() + copy.urls.len() > 1;
        if several && !copy.dest.ends_with('/') && !copy.dest.ends_with('.') && !copy.dest.contains('$') {
            return Err(invalid(format!(
                "{keyword} of several sources needs a destination that ends with /"
            )));
        }
        Ok(copy)
    }

    fn copy_from(&self, line: usize, from: &str) -> Result<Base, BuildError> {
        if let Ok(index) = from.parse::<usize>() {
            return match index < self.stages.len() {
                true => Ok(Base::Stage(index)),
                false => Err(BuildError::at(line, format!("there is no earlier stage {index}"))),
            };
        }
        Ok(self.base(from))
    }
}

struct Sources<'a, 'b> {
    flags: &'a [parse::Flag<'b>],
    src: &'a [parse::Source<'b>],
    dest: &'a str,
}

impl ParsedInstruction {
    /// Finds syntax errors that do not depend on the environment.
    fn check_words(&self, escape: char) -> Result<(), BuildError> {
        let words = Words::new(escape, Quotes::Process);
        let raw: Vec<&str> = match &self.kind {
            InstructionKind::Arg(pairs) => pairs.iter().filter_map(|(_, value)| value.as_deref()).collect(),
            InstructionKind::Env(pairs) | InstructionKind::Label(pairs) => {
                pairs.iter().flat_map(|(name, value)| [name.as_str(), value]).collect()
            }
            InstructionKind::WorkDir(word)
            | InstructionKind::User(word)
            | InstructionKind::StopSignal(word) => vec![word],
            InstructionKind::Expose(words) | InstructionKind::Volume(words) => {
                words.iter().map(String::as_str).collect()
            }
            InstructionKind::Copy(copy) => {
                let flags = [&copy.chown, &copy.chmod].into_iter().flatten().chain(&copy.exclude);
                copy.sources
                    .iter()
                    .chain(&copy.urls)
                    .chain([&copy.dest])
                    .chain(flags)
                    .map(String::as_str)
                    .collect()
            }
            InstructionKind::Run(_)
            | InstructionKind::Entrypoint(_)
            | InstructionKind::Cmd(_)
            | InstructionKind::Shell(_)
            | InstructionKind::OnBuild(_)
            | InstructionKind::Ignored => vec![],
        };
        // Every name counts as set, so that `${NAME:?}` does not fail.
        let check = |raw| words.expand(raw, &|_| Some("x".into())).map(drop);
        raw.into_iter().try_for_each(check).map_err(|reason| BuildError::at(self.line, reason))
    }
}

fn command(command: &parse::Command<'_>) -> Command {
    match command {
        parse::Command::Exec(words) => {
            Command::Exec(words.value.iter().map(|word| word.value.to_string()).collect())
        }
        parse::Command::Shell(text) => Command::Shell(text.value.trim().to_owned()),
        // The crate may add a third form. Planning rejects a RUN with an empty command.
        _ => Command::Exec(Vec::new()),
    }
}

fn start_of(instruction: &Instruction<'_>) -> usize {
    let keyword = match instruction {
        Instruction::Add(it) => &it.add,
        Instruction::Arg(it) => &it.arg,
        Instruction::Cmd(it) => &it.cmd,
        Instruction::Copy(it) => &it.copy,
        Instruction::Entrypoint(it) => &it.entrypoint,
        Instruction::Env(it) => &it.env,
        Instruction::Expose(it) => &it.expose,
        Instruction::From(it) => &it.from,
        Instruction::Healthcheck(it) => &it.healthcheck,
        Instruction::Label(it) => &it.label,
        Instruction::Maintainer(it) => &it.maintainer,
        Instruction::Onbuild(it) => &it.onbuild,
        Instruction::Run(it) => &it.run,
        Instruction::Shell(it) => &it.shell,
        Instruction::Stopsignal(it) => &it.stopsignal,
        Instruction::User(it) => &it.user,
        Instruction::Volume(it) => &it.volume,
        Instruction::Workdir(it) => &it.workdir,
        _ => return 0,
    };
    keyword.span.start
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn copy_and_bind_mounts_use_context() {
        let uses = |step: &str| {
            read(&format!("FROM a AS b\nFROM b\n{step}\n"), &BTreeMap::new()).unwrap().uses_context()
        };
        for step in ["COPY x /", "ADD x /", "COPY . .", "RUN --mount=target=/src ls /src"] {
            assert!(uses(step), "{step}");
        }
        for step in [
            "RUN ls",
            "COPY --from=b /x /",
            "COPY <<x /y\ntext\nx",
            "ADD https://example.org/x /",
            "RUN --mount=type=cache,target=/c ls",
            "RUN --mount=from=b,target=/src ls",
        ] {
            assert!(!uses(step), "{step}");
        }
    }
}
