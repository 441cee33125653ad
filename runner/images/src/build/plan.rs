//! Plans a stage from its base's configuration: expands variables, makes paths absolute, and resolves users
//! and environments. Planning does not depend on command results, so the whole stage is planned before its
//! first step runs.

use std::collections::{BTreeMap, BTreeSet};

use atoll_runtime::ImageConfig;

use super::BuildError;
use super::chmod::Chmod;
use super::dockerfile::{Base, INSTRUCTIONS_MAX, Program};
use super::instruction::{Command, Copy, InstructionKind, Network, ParsedInstruction, Run, is_url};
use super::lines::{HereDoc, join};
use super::mount_flag::{Mount, MountKind, ParsedMount};
use super::pattern::clean;
use super::settings::{PORTS_MAX, check_signal, parse_ports};
use super::word_expansion::{Budget, Quotes, Words};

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
    pub healthcheck: Option<serde_json::Value>,
    pub author: Option<String>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StagePlan {
    pub steps: Vec<Step>,
    /// The configuration after the last step.
    pub config: StageConfig,
    /// The build arguments that stages which start from this one inherit.
    pub args: BTreeMap<String, String>,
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
    MakeDir(DirStep),
    /// Only changes the configuration, which the plan already includes.
    Configure,
}

impl Action {
    /// Returns the stages and images that the action reads.
    pub fn sources(&self) -> Vec<&Base> {
        match self {
            Action::Copy(copy) => copy.from.iter().collect(),
            Action::Run(run) => run.mounts.iter().filter_map(|mount| mount.from.as_ref()).collect(),
            Action::MakeDir(_) | Action::Configure => Vec::new(),
        }
    }
}

/// Creates a directory and its parents, unless they exist.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DirStep {
    /// Absolute and normalized.
    pub path: String,
    /// From USER.
    pub owner: Option<String>,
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
    pub chmod: Option<Chmod>,
    /// Whether the layer is written as if the image were empty.
    pub link: bool,
    /// Whether sources that are archives are unpacked.
    pub unpack: bool,
    pub unpack_urls: bool,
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
    stage: usize,
    build_args: &'a BTreeMap<String, String>,
    /// Build arguments in scope. They override the image's variables, because a later ENV removes its argument.
    args: BTreeMap<String, String>,
    config: StageConfig,
    cmd_set_in_stage: bool,
    /// The number of ports in all EXPOSE instructions, including repeated ones.
    port_count: usize,
    /// Log notes about parts of the current instruction that have no effect.
    notes: Vec<String>,
    budget: Budget,
}

impl Program {
    /// Plans stage `index`. `base` is the configuration of the image or stage that it starts from, and `base_args` are
    /// that stage's arguments.
    pub fn plan(
        &self,
        index: usize,
        base: &StageConfig,
        base_args: &BTreeMap<String, String>,
        build_args: &BTreeMap<String, String>,
    ) -> Result<StagePlan, BuildError> {
        let stage = &self.stages[index];
        let mut scope = Scope {
            program: self,
            stage: index,
            build_args,
            args: base_args.clone(),
            config: StageConfig { on_build: Vec::new(), ..base.clone() },
            cmd_set_in_stage: false,
            port_count: 0,
            notes: Vec::new(),
            budget: Budget::default(),
        };
        for name in PREDEFINED_ARGS {
            if let Some(value) = build_args.get(name) {
                scope.args.insert(name.to_owned(), value.clone());
            }
        }
        if scope.env("PATH").is_none() {
            scope.config.image.env.push(format!("PATH={DEFAULT_PATH}"));
        }
        for (name, _) in scope.config.image.env.iter().filter_map(|pair| pair.split_once('=')) {
            scope.args.remove(name);
        }
        let disabled =
            self.global_args.get("BUILDKIT_DISABLE_ONBUILD").map(|value| value.to_ascii_lowercase());
        let triggers = match disabled.as_deref() {
            Some("1" | "t" | "true") => Vec::new(),
            _ => triggers(&base.on_build, stage.line)?,
        };
        let mut steps = Vec::with_capacity(triggers.len() + stage.instructions.len());
        for ParsedInstruction { line, text, kind } in triggers.iter().chain(&stage.instructions) {
            let action = scope.apply(kind).map_err(|reason| BuildError::at(*line, reason))?;
            scope.check_size().map_err(|reason| BuildError::at(*line, reason))?;
            steps.push(Step {
                line: *line,
                text: text.clone(),
                notes: std::mem::take(&mut scope.notes),
                action,
            });
        }
        Ok(StagePlan { steps, config: scope.config, args: scope.args })
    }
}

impl Scope<'_> {
    fn apply(&mut self, kind: &InstructionKind) -> Result<Action, String> {
        match kind {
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
                let path = self.absolute(&self.expand(path)?);
                self.config.image.work_dir = Some(path.clone());
                return Ok(Action::MakeDir(DirStep { path, owner: self.config.image.user.clone() }));
            }
            InstructionKind::User(user) => {
                self.config.image.user = Some(self.expand(user)?).filter(|user| !user.is_empty());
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
                for text in self.expand_all(ports)?.iter().flat_map(|ports| ports.split_whitespace()) {
                    let ports = parse_ports(text)?;
                    self.port_count += ports.len();
                    if self.port_count > PORTS_MAX {
                        return Err(format!("a stage may expose {PORTS_MAX} ports"));
                    }
                    self.config.exposed_ports.extend(ports);
                }
            }
            InstructionKind::Volume(paths) => {
                self.notes.push("VOLUME is recorded and makes no volume".into());
                for path in self.expand_all(paths)? {
                    if path.is_empty() {
                        return Err("VOLUME requires a path".into());
                    }
                    self.config.volumes.insert(path);
                }
            }
            InstructionKind::StopSignal(signal) => {
                let signal = self.expand(signal)?;
                check_signal(&signal)?;
                self.config.stop_signal = Some(signal);
            }
            InstructionKind::Healthcheck(healthcheck) => {
                self.notes.push("HEALTHCHECK is recorded, but sandboxes do not run it".into());
                self.config.healthcheck = Some(healthcheck.clone());
            }
            InstructionKind::Maintainer(author) => self.config.author = Some(author.clone()),
            InstructionKind::OnBuild(text, _) => self.config.on_build.push(text.clone()),
            InstructionKind::Unsupported(reason) => return Err(reason.clone()),
        }
        Ok(Action::Configure)
    }

    fn lookup(&self, name: &str) -> Option<String> {
        self.args.get(name).cloned().or_else(|| self.env(name).map(str::to_owned))
    }

    fn env(&self, name: &str) -> Option<&str> {
        let variables = self.config.image.env.iter().filter_map(|pair| pair.split_once('='));
        variables.filter(|(existing, _)| *existing == name).map(|(_, value)| value).next_back()
    }

    fn set_env(&mut self, name: &str, value: &str) -> Result<(), String> {
        if name.is_empty() || name.contains(['=', '\0']) || value.contains('\0') {
            return Err(format!("{name:?} is not a valid variable name"));
        }
        self.args.remove(name);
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
        for (name, default) in pairs {
            let value = match (self.build_args.get(name), default) {
                (Some(value), _) => Some(value.clone()),
                (None, Some(raw)) => Some(self.expand(raw)?),
                (None, None) => self.program.global_args.get(name).cloned(),
            };
            self.args.extend(value.map(|value| (name.clone(), value)));
        }
        Ok(())
    }

    fn expand(&self, raw: &str) -> Result<String, String> {
        Words::new(self.program.escape, Quotes::Process)
            .expand_within(&self.budget, raw, &|name| self.lookup(name))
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

    fn run(&mut self, run: &Run) -> Result<RunStep, String> {
        let argv = match (&run.command, run.script) {
            (Command::Shell(body), true) => as_script(body),
            (command, _) => self.argv(command),
        };
        if argv.iter().all(|word| word.is_empty()) || argv.iter().any(|word| word.contains('\0')) {
            return Err("RUN needs a command".into());
        }
        let variables = self.config.image.env.iter().filter_map(|pair| pair.split_once('='));
        let mut env: BTreeMap<_, _> =
            variables.map(|(name, value)| (name.to_owned(), value.to_owned())).collect();
        env.extend(self.args.clone());
        let mut mounts = Vec::new();
        for flag in &run.mounts {
            match flag.parse(|raw| self.expand(raw))? {
                ParsedMount::Mount(mount) => mounts.push(self.mount(mount, flag.source_name())?),
                ParsedMount::Skipped { note, variable } => {
                    self.notes.push(note);
                    env.extend(variable.map(|name| (name, String::new())));
                }
            }
        }
        Ok(RunStep {
            argv,
            env,
            user: self.config.image.user.clone().filter(|user| !user.is_empty()).unwrap_or("root".into()),
            work_dir: self.absolute("."),
            network: run.network,
            mounts,
        })
    }

    fn source(&self, name: Option<&str>) -> Result<Option<Base>, String> {
        name.map(|name| self.program.source(name, self.stage)).transpose()
    }

    fn mount(&self, mut mount: Mount, from: Option<&str>) -> Result<Mount, String> {
        mount.from = self.source(from)?;
        mount.target = self.absolute(&mount.target);
        mount.source = clean(&mount.source);
        if mount.target == "/" {
            return Err("--mount: the target cannot be /".into());
        }
        if let MountKind::Cache { id, .. } = &mut mount.kind
            && id.is_empty()
        {
            id.clone_from(&mount.target);
        }
        Ok(mount)
    }

    fn copy(&self, copy: &Copy) -> Result<CopyStep, String> {
        let raw_dest = self.expand(&copy.dest)?;
        let is_dir = matches!(raw_dest.rsplit('/').next(), Some("" | "."));
        let dest = Dest { path: self.absolute(&raw_dest), is_dir };
        let clean_source = |source: &String| match source.split_once("/./").filter(|_| copy.parents) {
            Some((prefix, rest)) => format!("{}/./{}", clean(prefix), clean(rest)),
            None => clean(source),
        };
        let sources = self.expand_all(&copy.sources)?;
        sources.iter().try_for_each(|source| copy.check_source(source))?;
        let (urls, paths): (Vec<_>, Vec<_>) = sources.into_iter().partition(|source| is_url(source));
        // A flag whose variable is empty counts as absent.
        let flag = |raw: &Option<String>| {
            self.expand(raw.as_deref().unwrap_or_default())
                .map(|value| Some(value).filter(|value| !value.is_empty()))
        };
        let (checksum, chmod) = (flag(&copy.checksum)?, flag(&copy.chmod)?);
        if checksum.is_some() && (urls.len() != 1 || !paths.is_empty()) {
            return Err("ADD --checksum is for one URL".into());
        }
        // The escape directive does not apply to here-documents.
        let contents = Words::new('\\', Quotes::Keep);
        let inline = |doc: &HereDoc| {
            let body = match doc.expand {
                true => contents.expand_within(&self.budget, &doc.body, &|name| self.lookup(name))?,
                false => doc.body.clone(),
            };
            Ok((doc.name.clone(), body))
        };
        Ok(CopyStep {
            from: self.source(copy.from.as_deref())?,
            archive: copy.archive,
            sources: paths.iter().map(clean_source).collect(),
            inline: copy.here_docs.iter().map(inline).collect::<Result<_, String>>()?,
            urls,
            checksum,
            exclude: copy.exclude.clone(),
            parents: copy.parents,
            dest,
            chown: flag(&copy.chown)?,
            // BuildKit makes the same exception.
            link: copy.link && chmod.is_none(),
            chmod: chmod.as_deref().map(Chmod::parse).transpose()?,
            unpack: copy.unpack.unwrap_or(copy.is_add),
            unpack_urls: copy.unpack.unwrap_or(false),
        })
    }
}

/// Parses the base's ONBUILD instructions. They come from another Dockerfile, so they are attributed to the
/// FROM line.
fn triggers(on_build: &[String], line: usize) -> Result<Vec<ParsedInstruction>, BuildError> {
    let parse = || {
        let joined = join(&on_build.join("\n"))?;
        if joined.lines.len() > INSTRUCTIONS_MAX {
            return Err(BuildError::at(1, format!("more than {INSTRUCTIONS_MAX} instructions")));
        }
        let parsed = joined.lines.iter().map(|trigger| ParsedInstruction::parse(trigger, joined.escape));
        parsed.map(|parsed| Ok(ParsedInstruction { line, ..parsed? })).collect::<Result<_, BuildError>>()
    };
    parse().map_err(|error| BuildError::at(line, format!("ONBUILD of the base image: {error}")))
}

/// A here-document that names its own interpreter is written to a temporary file and run from there.
fn as_script(body: &str) -> Vec<String> {
    let wrapper = "f=$(mktemp /tmp/script.XXXXXX) && printf %s \"$1\" >\"$f\" && chmod 700 \"$f\" && \"$f\"; \
                   s=$?; rm -f \"$f\"; exit $s";
    ["/bin/sh", "-c", wrapper, "script", body].map(str::to_owned).to_vec()
}

#[cfg(test)]
mod tests;
