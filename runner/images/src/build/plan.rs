//! Plans a stage from its base's configuration: expands variables, makes paths absolute, and resolves users
//! and environments. Planning does not depend on command results, so the whole stage is planned before its
//! first step runs.

use std::collections::{BTreeMap, BTreeSet};

use atoll_runtime::ImageConfig;

use super::BuildError;
use super::dockerfile::{
    Base, Command, Copy, InstructionKind, Network, ParsedInstruction, Program, Run, read,
};
use super::lines::HereDoc;
use super::mount_flag::{Mount, MountKind};
use super::pattern::clean;
use super::word_expansion::{Quotes, Words};

pub const DEFAULT_PATH: &str = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";
/// Limit on the total size of variables and labels, because `exec` limits the size of the environment.
pub const ENV_BYTES_MAX: usize = 512 * 1024;
/// Available without an ARG, as in Docker.
const PREDEFINED_ARGS: [&str; 10] = [
    "HTTP_PROXY",
    "http_proxy",
    "HTTPS_PROXY",
    "https_proxy",
    "FTP_PROXY",
    "ftp_proxy",
    "NO_PROXY",
    "no_proxy",
    "ALL_PROXY",
    "all_proxy",
];

/// An image's full configuration. Sandboxes use `image`; the other fields are for builds and other tools.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct StageConfig {
    pub image: ImageConfig,
    pub exposed_ports: BTreeSet<String>,
    pub volumes: BTreeSet<String>,
    pub stop_signal: Option<String>,
    /// Empty means `/bin/sh -c`.
    pub shell: Vec<String>,
    /// Instructions that run first in a build that starts from this image.
    pub on_build: Vec<String>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StagePlan {
    pub steps: Vec<Step>,
    /// The configuration after the last step.
    pub config: StageConfig,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Step {
    pub line: usize,
    /// The instruction on one line, for the log.
    pub text: String,
    pub notes: Vec<String>,
    pub action: Action,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Action {
    Run(RunStep),
    Copy(CopyStep),
    /// Creates a root-owned directory at an absolute path, unless it exists.
    MakeDir(String),
    /// Only changes the configuration, which the plan already includes.
    Configure,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RunStep {
    /// The program and its arguments; never empty.
    pub argv: Vec<String>,
    /// The image's environment, and the build arguments in scope.
    pub env: BTreeMap<String, String>,
    /// From USER, `root` by default.
    pub user: String,
    pub work_dir: String,
    pub network: Network,
    pub mounts: Vec<Mount>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CopyStep {
    /// `None`: the build context.
    pub from: Option<Base>,
    /// The index of the only uploaded context to copy from. See [`super::preselected`].
    pub archive: Option<usize>,
    /// Relative to the source's root and cleaned, without a leading slash. May contain wildcards.
    pub sources: Vec<String>,
    /// Here-documents, as (name, content).
    pub inline: Vec<(String, String)>,
    pub urls: Vec<String>,
    pub checksum: Option<String>,
    pub exclude: Vec<String>,
    pub parents: bool,
    pub dest: Dest,
    /// `user[:group]`, names or numbers.
    pub chown: Option<String>,
    pub chmod: Option<u32>,
    /// Whether sources that are archives are unpacked.
    pub unpack: bool,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Dest {
    /// Absolute and normalized.
    pub path: String,
    /// Set by a trailing `/` or `/.`, which makes the destination a directory regardless of the sources.
    pub is_dir: bool,
}

/// The state that instructions read and change while a stage is planned.
struct Scope<'a> {
    program: &'a Program,
    build_args: &'a BTreeMap<String, String>,
    /// Build arguments in scope: declared by ARG or predefined, and with a value.
    args: BTreeMap<String, String>,
    config: StageConfig,
    cmd_set_in_stage: bool,
}

impl Program {
    /// Plans stage `index`. `base` is the configuration of the image or stage that it starts from.
    pub fn plan(
        &self,
        index: usize,
        base: &StageConfig,
        build_args: &BTreeMap<String, String>,
    ) -> Result<StagePlan, BuildError> {
        let stage = &self.stages[index];
        let mut scope = Scope {
            program: self,
            build_args,
            args: BTreeMap::new(),
            config: StageConfig { on_build: Vec::new(), ..base.clone() },
            cmd_set_in_stage: false,
        };
        for name in PREDEFINED_ARGS {
            if let Some(value) = build_args.get(name) {
                scope.args.insert(name.to_owned(), value.clone());
            }
        }
        let triggers = triggers(&base.on_build, stage.line)?;
        let mut steps = Vec::with_capacity(triggers.len() + stage.instructions.len());
        for parsed in triggers.iter().chain(&stage.instructions) {
            let action = scope.apply(parsed).map_err(|reason| BuildError::at(parsed.line, reason))?;
            scope.check_size().map_err(|reason| BuildError::at(parsed.line, reason))?;
            let ParsedInstruction { line, text, notes, .. } = parsed.clone();
            steps.push(Step { line, text, notes, action });
        }
        Ok(StagePlan { steps, config: scope.config })
    }
}

impl Scope<'_> {
    fn apply(&mut self, parsed: &ParsedInstruction) -> Result<Action, String> {
        match &parsed.kind {
            InstructionKind::Arg(pairs) => self.declare(pairs)?,
            InstructionKind::Env(pairs) => {
                for (name, value) in self.expand_pairs(pairs)? {
                    self.set_env(&name, &value)?;
                }
            }
            InstructionKind::Label(pairs) => {
                let pairs = self.expand_pairs(pairs)?;
                self.config.image.labels.extend(pairs);
            }
            InstructionKind::WorkDir(path) => {
                let dir = self.absolute(&self.expand(path)?);
                self.config.image.work_dir = Some(dir.clone());
                return Ok(Action::MakeDir(dir));
            }
            InstructionKind::User(user) => {
                let user = self.expand(user)?;
                if user.is_empty() {
                    return Err("USER requires a name".into());
                }
                self.config.image.user = Some(user);
            }
            InstructionKind::Run(run) => return self.run(run).map(Action::Run),
            InstructionKind::Copy(copy) => return self.copy(copy).map(Action::Copy),
            InstructionKind::Entrypoint(command) => {
                let argv = self.argv(command);
                self.config.image.entrypoint = if argv == [""] { Vec::new() } else { argv };
                // The base's CMD was meant for the base's ENTRYPOINT.
                if !self.cmd_set_in_stage {
                    self.config.image.cmd.clear();
                }
            }
            InstructionKind::Cmd(command) => {
                self.config.image.cmd = self.argv(command);
                self.cmd_set_in_stage = true;
            }
            InstructionKind::Shell(words) => self.config.shell = words.clone(),
            InstructionKind::Expose(ports) => {
                for port in self.expand_all(ports)?.iter().flat_map(|ports| ports.split_whitespace()) {
                    self.config.exposed_ports.insert(parse_port(port)?);
                }
            }
            InstructionKind::Volume(paths) => {
                for path in self.expand_all(paths)? {
                    if path.is_empty() {
                        return Err("VOLUME requires a path".into());
                    }
                    self.config.volumes.insert(path);
                }
            }
            InstructionKind::StopSignal(signal) => self.config.stop_signal = Some(self.expand(signal)?),
            InstructionKind::OnBuild(instruction) => self.config.on_build.push(instruction.clone()),
            InstructionKind::Ignored => {}
        }
        Ok(Action::Configure)
    }

    /// ENV takes precedence over ARG, whatever their order.
    fn lookup(&self, name: &str) -> Option<String> {
        let from_env = self.env(name).map(str::to_owned);
        from_env
            .or_else(|| self.args.get(name).cloned())
            .or_else(|| (name == "PATH").then(|| DEFAULT_PATH.to_owned()))
    }

    fn env(&self, name: &str) -> Option<&str> {
        let variables = self.config.image.env.iter().filter_map(|pair| pair.split_once('='));
        variables.filter(|(existing, _)| *existing == name).map(|(_, value)| value).next_back()
    }

    fn set_env(&mut self, name: &str, value: &str) -> Result<(), String> {
        if name.is_empty() || name.contains(['=', '\0']) || value.contains('\0') {
            return Err(format!("{name:?} is not a valid variable name"));
        }
        let pair = format!("{name}={value}");
        let env = &mut self.config.image.env;
        match env
            .iter_mut()
            .find(|existing| existing.split_once('=').is_some_and(|(existing, _)| existing == name))
        {
            Some(existing) => *existing = pair,
            None => env.push(pair),
        }
        Ok(())
    }

    fn check_size(&self) -> Result<(), String> {
        let env: usize = self.config.image.env.iter().map(String::len).sum();
        let args: usize = self.args.values().map(String::len).sum();
        let labels: usize =
            self.config.image.labels.iter().map(|(name, value)| name.len() + value.len()).sum();
        match env + args + labels <= ENV_BYTES_MAX {
            true => Ok(()),
            false => Err(format!("variables and labels have more than {ENV_BYTES_MAX} bytes together")),
        }
    }

    fn declare(&mut self, pairs: &[(String, Option<String>)]) -> Result<(), String> {
        let mut declared = Vec::new();
        for (name, default) in pairs {
            let default = default.as_deref().map(|raw| self.expand(raw)).transpose()?;
            let global = || self.program.global_args.get(name).cloned();
            let value = self.build_args.get(name).cloned().or(default).or_else(global);
            declared.extend(value.map(|value| (name.clone(), value)));
        }
        self.args.extend(declared);
        Ok(())
    }

    fn expand(&self, raw: &str) -> Result<String, String> {
        Words::new(self.program.escape, Quotes::Process).expand(raw, &|name| self.lookup(name))
    }

    fn expand_all(&self, raw: &[String]) -> Result<Vec<String>, String> {
        raw.iter().map(|raw| self.expand(raw)).collect()
    }

    fn expand_pairs(&self, pairs: &[(String, String)]) -> Result<Vec<(String, String)>, String> {
        pairs.iter().map(|(name, value)| Ok((self.expand(name)?, self.expand(value)?))).collect()
    }

    fn absolute(&self, path: &str) -> String {
        let base = self.config.image.work_dir.as_deref().unwrap_or("/");
        match path.starts_with('/') {
            true => format!("/{}", clean(path)),
            false => format!("/{}", clean(&format!("{base}/{path}"))),
        }
    }

    fn argv(&self, command: &Command) -> Vec<String> {
        match command {
            Command::Exec(argv) => argv.clone(),
            Command::Shell(text) => {
                let mut argv = self.config.shell.clone();
                if argv.is_empty() {
                    argv = vec!["/bin/sh".to_owned(), "-c".to_owned()];
                }
                argv.push(text.clone());
                argv
            }
        }
    }

    fn run(&self, run: &Run) -> Result<RunStep, String> {
        let argv = match (&run.command, run.script) {
            (Command::Shell(body), true) => as_script(body),
            (command, _) => self.argv(command),
        };
        if argv.iter().all(|word| word.is_empty()) || argv.iter().any(|word| word.contains('\0')) {
            return Err("RUN needs a command".into());
        }
        let mut env = self.args.clone();
        env.extend(self.config.image.env.iter().filter_map(|pair| {
            pair.split_once('=').map(|(name, value)| (name.to_owned(), value.to_owned()))
        }));
        env.entry("PATH".to_owned()).or_insert_with(|| DEFAULT_PATH.to_owned());
        Ok(RunStep {
            argv,
            env,
            user: self.config.image.user.clone().filter(|user| !user.is_empty()).unwrap_or("root".into()),
            work_dir: self.absolute("."),
            network: run.network,
            mounts: run.mounts.iter().map(|mount| self.mount(mount)).collect::<Result<_, _>>()?,
        })
    }

    fn mount(&self, parsed: &Mount) -> Result<Mount, String> {
        let mut mount = parsed.clone();
        mount.target = self.absolute(&self.expand(&parsed.target)?);
        mount.source = clean(&self.expand(&parsed.source)?);
        if mount.target == "/" {
            return Err("--mount: the target cannot be /".into());
        }
        if let MountKind::Cache { id, .. } = &mut mount.kind {
            *id = self.expand(id)?;
            if id.is_empty() {
                id.clone_from(&mount.target);
            }
        }
        Ok(mount)
    }

    fn copy(&self, copy: &Copy) -> Result<CopyStep, String> {
        let raw_dest = self.expand(&copy.dest)?;
        if raw_dest.is_empty() {
            return Err("the destination is empty".into());
        }
        let is_dir = raw_dest.ends_with('/') || raw_dest == "." || raw_dest.ends_with("/.");
        let dest = Dest { path: self.absolute(&raw_dest), is_dir };
        let clean_source = |source: &String| match source.split_once("/./").filter(|_| copy.parents) {
            Some((prefix, rest)) => format!("{}/./{}", clean(prefix), clean(rest)),
            None => clean(source),
        };
        let sources: Vec<String> = self.expand_all(&copy.sources)?.iter().map(clean_source).collect();
        let several = sources.len() + copy.here_docs.len() + copy.urls.len() > 1;
        if several && !dest.is_dir {
            return Err("several sources need a destination that ends with /".into());
        }
        let contents = Words::new(self.program.escape, Quotes::Keep);
        let inline = |doc: &HereDoc| {
            let body = match doc.expand {
                true => contents.expand(&doc.body, &|name| self.lookup(name))?,
                false => doc.body.clone(),
            };
            Ok((doc.name.clone(), body))
        };
        Ok(CopyStep {
            from: copy.from.clone(),
            archive: copy.archive,
            sources,
            inline: copy.here_docs.iter().map(inline).collect::<Result<_, String>>()?,
            urls: self.expand_all(&copy.urls)?,
            checksum: copy.checksum.as_deref().map(|raw| self.expand(raw)).transpose()?,
            exclude: self.expand_all(&copy.exclude)?,
            parents: copy.parents,
            dest,
            chown: copy.chown.as_deref().map(|raw| self.expand(raw)).transpose()?,
            chmod: copy.chmod.as_deref().map(|raw| parse_mode(&self.expand(raw)?)).transpose()?,
            unpack: copy.unpack,
        })
    }
}

/// Parses the base's ONBUILD instructions. They come from another Dockerfile, so they are attributed to the
/// FROM line.
fn triggers(on_build: &[String], line: usize) -> Result<Vec<ParsedInstruction>, BuildError> {
    if on_build.is_empty() {
        return Ok(Vec::new());
    }
    let text = format!("FROM scratch\n{}", on_build.join("\n"));
    let wrap_error = |error: BuildError| BuildError::at(line, format!("ONBUILD of the base image: {error}"));
    let mut program = read(&text, &BTreeMap::new()).map_err(wrap_error)?;
    let instructions = program.stages.pop().map(|stage| stage.instructions).unwrap_or_default();
    Ok(instructions.into_iter().map(|parsed| ParsedInstruction { line, ..parsed }).collect())
}

/// A here-document that names its own interpreter is written to a temporary file and run from there.
fn as_script(body: &str) -> Vec<String> {
    let wrapper = "f=$(mktemp /tmp/script.XXXXXX) && printf %s \"$1\" >\"$f\" && chmod 700 \"$f\" && \"$f\"; \
                   s=$?; rm -f \"$f\"; exit $s";
    ["/bin/sh", "-c", wrapper, "script", body].map(str::to_owned).to_vec()
}

fn parse_mode(text: &str) -> Result<u32, String> {
    let is_octal = (3..=5).contains(&text.len()) && text.bytes().all(|byte| (b'0'..=b'7').contains(&byte));
    match u32::from_str_radix(text, 8) {
        Ok(mode) if is_octal && mode <= 0o7777 => Ok(mode),
        _ => Err(format!("--chmod takes octal digits like 0755, not {text:?}")),
    }
}

fn parse_port(text: &str) -> Result<String, String> {
    let (port, protocol) = text.split_once('/').unwrap_or((text, "tcp"));
    let is_port = |port: &str| port.parse::<u16>().is_ok_and(|port| port > 0);
    let is_range = port.split_once('-').is_some_and(|(from, to)| is_port(from) && is_port(to));
    let protocol = protocol.to_ascii_lowercase();
    match (is_port(port) || is_range) && matches!(protocol.as_str(), "tcp" | "udp" | "sctp") {
        true => Ok(format!("{port}/{protocol}")),
        false => Err(format!("{text} is not a port")),
    }
}

#[cfg(test)]
mod tests;
