//! Reads and checks a whole Dockerfile, so that errors are reported with their line before anything runs.

use std::collections::{BTreeMap, BTreeSet};

use super::BuildError;
use super::flags::Flags;
use super::instruction::{InstructionKind, ParsedInstruction};
use super::lines::{Joined, Line, first_word, join};
use super::platform::{check_platform, platform_args};
use super::word_expansion::{Budget, Quotes, Words};

pub const STAGES_MAX: usize = 64;
pub const INSTRUCTIONS_MAX: usize = 2048;

#[derive(Debug)]
pub struct Program {
    pub escape: char,
    /// Arguments declared before the first FROM, with their values, and those that BuildKit predefines.
    pub global_args: BTreeMap<String, String>,
    /// Never empty.
    pub stages: Vec<Stage>,
    budget: Budget,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Stage {
    pub line: usize,
    pub name: Option<String>,
    pub base: Base,
    /// The value of `--platform`.
    platform: String,
    pub instructions: Vec<ParsedInstruction>,
}

/// The base of a stage, or the source of a COPY or mount.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Base {
    Scratch,
    /// The index of an earlier stage.
    Stage(usize),
    Image(String),
}

/// Parses a Dockerfile. `build_args` override the defaults of ARGs with the same name.
pub(crate) fn read(text: &str, build_args: &BTreeMap<String, String>) -> Result<Program, BuildError> {
    let Joined { lines, escape } = join(text)?;
    if lines.len() > INSTRUCTIONS_MAX {
        return Err(BuildError::at(1, format!("more than {INSTRUCTIONS_MAX} instructions")));
    }
    let is_from = |line: &&Line| first_word(&line.text).0.eq_ignore_ascii_case("FROM");
    let mut program =
        Program { escape, global_args: platform_args(), stages: Vec::new(), budget: Budget::default() };
    let target = lines.iter().rfind(is_from).and_then(|line| parse_from(line, escape).ok()?.name);
    program.global_args.insert("TARGETSTAGE".into(), target.unwrap_or_else(|| "default".into()));
    for line in &lines {
        let at_line = |reason| BuildError::at(line.number, reason);
        if is_from(&line) {
            program.add_stage(line).map_err(at_line)?;
            continue;
        }
        let instruction = ParsedInstruction::parse(line, escape)?;
        match (program.stages.last_mut(), &instruction.kind) {
            (Some(stage), _) => stage.instructions.push(instruction),
            (None, InstructionKind::Arg(pairs)) => program.declare(pairs, build_args).map_err(at_line)?,
            (None, _) => return Err(at_line("expected FROM".into())),
        }
    }
    let last = program.stages.len().checked_sub(1).ok_or_else(|| BuildError::at(1, "expected FROM"))?;
    program.needed_stages(last)?;
    Ok(program)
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
        let has_child = |index| self.stages.iter().any(|stage| stage.base == Base::Stage(index));
        self.stages.iter().enumerate().any(|(index, stage)| {
            stage.instructions.iter().any(|parsed| match &parsed.kind {
                InstructionKind::OnBuild(_, trigger) => has_child(index) && trigger.may_use_context(),
                kind => kind.may_use_context(),
            })
        })
    }

    /// Returns a stage and its dependencies, except those of ONBUILD triggers. Fails if one of them cannot be built.
    /// Other stages are skipped, so they may be for another platform or use unsupported features.
    pub fn needed_stages(&self, target: usize) -> Result<BTreeSet<usize>, BuildError> {
        let mut needed = BTreeSet::from([target]);
        for (index, stage) in self.stages.iter().enumerate().rev() {
            if !needed.contains(&index) {
                continue;
            }
            match stage.base {
                Base::Image(_) => {
                    check_platform(&stage.platform).map_err(|reason| BuildError::at(stage.line, reason))?
                }
                Base::Stage(parent) => drop(needed.insert(parent)),
                Base::Scratch => {}
            }
            for ParsedInstruction { line, kind, .. } in &stage.instructions {
                let at_line = |reason| BuildError::at(*line, reason);
                kind.check(self.escape).map_err(at_line)?;
                for name in kind.sources() {
                    if let Base::Stage(source) = self.source(name, index).map_err(at_line)? {
                        needed.insert(source);
                    }
                }
            }
        }
        Ok(needed)
    }

    /// Resolves the `from` of a COPY or a mount in stage `user`. Unlike in FROM, a number refers to a stage.
    pub fn source(&self, name: &str, user: usize) -> Result<Base, String> {
        if name.contains('$') {
            return Err(format!(
                "from={name} cannot use variables; name a stage that starts with FROM {name}"
            ));
        }
        match name.parse().map_or_else(|_| self.base(name), Base::Stage) {
            Base::Stage(index) if index >= user => Err(format!("there is no earlier stage {name}")),
            base => Ok(base),
        }
    }

    fn base(&self, reference: &str) -> Base {
        let wanted = reference.to_ascii_lowercase();
        match self.stages.iter().rposition(|stage| stage.name.as_ref() == Some(&wanted)) {
            Some(index) => Base::Stage(index),
            None if reference == "scratch" => Base::Scratch,
            None => Base::Image(reference.to_owned()),
        }
    }

    fn expand(&self, raw: &str) -> Result<String, String> {
        let lookup = |name: &str| self.global_args.get(name).cloned();
        Words::new(self.escape, Quotes::Process).expand_within(&self.budget, raw, &lookup)
    }

    fn declare(
        &mut self,
        pairs: &[(String, Option<String>)],
        build_args: &BTreeMap<String, String>,
    ) -> Result<(), String> {
        for (name, default) in pairs {
            let value = match (build_args.get(name), default) {
                (Some(value), _) => value.clone(),
                (None, Some(raw)) => self.expand(raw)?,
                (None, None) => continue,
            };
            self.global_args.insert(name.clone(), value);
        }
        Ok(())
    }

    fn add_stage(&mut self, line: &Line) -> Result<(), String> {
        if self.stages.len() == STAGES_MAX {
            return Err(format!("more than {STAGES_MAX} stages"));
        }
        let FromLine { platform, image, name } = parse_from(line, self.escape)?;
        let reference = self.expand(image)?;
        if reference.is_empty() {
            return Err(format!("FROM {image} names no image"));
        }
        let (base, platform) = (self.base(&reference), self.expand(&platform)?);
        self.stages.push(Stage { line: line.number, name, base, platform, instructions: Vec::new() });
        Ok(())
    }
}

struct FromLine<'a> {
    platform: String,
    image: &'a str,
    name: Option<String>,
}

fn parse_from(line: &Line, escape: char) -> Result<FromLine<'_>, String> {
    let (mut flags, arguments) = Flags::split("FROM", first_word(&line.text).1, escape);
    let platform = flags.take("platform")?.unwrap_or_default();
    flags.finish()?;
    let (image, name) = match arguments.split_whitespace().collect::<Vec<_>>()[..] {
        [image] => (image, None),
        [image, word, name] if word.eq_ignore_ascii_case("AS") => (image, Some(name.to_ascii_lowercase())),
        _ => return Err("FROM takes an image, which AS and a name may follow".into()),
    };
    let is_valid = |name: &str| {
        name.starts_with(|c: char| c.is_ascii_lowercase())
            && name.chars().all(|c| c.is_ascii_alphanumeric() || matches!(c, '_' | '-' | '.'))
    };
    match name {
        Some(name) if !is_valid(&name) => Err(format!("{name} is not a valid stage name: [a-z][a-z0-9-_.]*")),
        name => Ok(FromLine { platform, image, name }),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn copy_and_bind_mounts_use_context() {
        let uses = |step: &str| {
            read(&format!("FROM a AS b\nFROM b\n{step}\n"), &BTreeMap::new()).unwrap().uses_context()
        };
        for step in [
            "COPY x /",
            "ADD x /",
            "COPY . .",
            "RUN --mount=target=/src ls /src",
            "FROM b AS c\nONBUILD COPY x /\nFROM c",
        ] {
            assert!(uses(step), "{step}");
        }
        for step in [
            "RUN ls",
            "ONBUILD COPY x /",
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
