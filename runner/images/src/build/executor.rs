//! Runs the last stage of a Dockerfile and its dependencies on a [`BuildHost`]. Cached steps are skipped, and
//! a fully cached build opens no layers.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::fs::File;
use std::io::{Read, Seek};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use atoll_api::isolation::Isolation;
use atoll_runtime::{Compression, Digest, Image, ImageConfig, Layer};

use super::BuildError;
use super::copy::{Fetched, Selection, select, write_copy, write_dir};
use super::host::{BaseAccess, BaseImage, BuildHost, Made};
use super::key::Key;
use super::log::BuildLog;
use super::mount_flag::{Mount, MountKind, Sharing};
use super::mounts::{Shown, split, write_cache, write_mounts};
use super::oci::config_json;
use super::pattern::{IGNORE_FILE, Ignore};
use super::plan::{Action, CopyStep, RunStep, StageConfig, Step};
use super::program::{Base, Program, Verb, read};
use super::tree::{Dialect, Hashing, Kind, Tree, sha256_of};
use tokio::sync::OwnedMutexGuard;

const IGNORE_BYTES_MAX: u64 = 1 << 20;

#[derive(Debug)]
pub struct BuildRequest {
    pub dockerfile: String,
    pub build_args: BTreeMap<String, String>,
    /// Uncompressed tars. Files in later ones replace those in earlier ones.
    pub contexts: Vec<File>,
    /// The build's owner. Cached steps and cache mounts are not shared between owners.
    pub owner: String,
    /// Isolation level of the sandboxes that run the build's commands.
    pub isolation: Isolation,
    pub access: Arc<dyn BaseAccess>,
}

/// Builds the last stage. `scratch` is a directory for unnamed temporary files.
pub async fn build(
    host: &dyn BuildHost,
    request: BuildRequest,
    scratch: &Path,
    log: &BuildLog,
) -> Result<Image, BuildError> {
    let program = read(&request.dockerfile, &request.build_args)?;
    let needed = needed_stages(&program);
    let last = program.stages.len() - 1;
    let mut executor = Executor {
        host,
        log,
        program: &program,
        build_args: &request.build_args,
        scratch: scratch.to_owned(),
        contexts: request.contexts,
        access: request.access,
        owner: request.owner,
        isolation: request.isolation,
        context: None,
        stages: HashMap::new(),
        images: HashMap::new(),
        step: 0,
        steps: needed.iter().map(|index| program.stages[*index].instructions.len() + 1).sum(),
    };
    for index in needed {
        executor.stage(index).await?;
    }
    let stage = executor.stages.remove(&last).ok_or_else(|| BuildError::at(1, "no stage to build"))?;
    host.add_image(config_json(&stage.config, &stage.layers), &stage.layers).await
}

/// Returns the last stage and its dependencies, in Dockerfile order.
fn needed_stages(program: &Program) -> BTreeSet<usize> {
    let mut needed = BTreeSet::new();
    let mut todo = vec![program.stages.len() - 1];
    while let Some(index) = todo.pop() {
        if !needed.insert(index) {
            continue;
        }
        let stage = &program.stages[index];
        let copied = stage.instructions.iter().flat_map(|written| match &written.verb {
            Verb::Copy(copy) => copy.from.iter().collect(),
            Verb::Run(run) => run.mounts.iter().filter_map(|mount| mount.from.as_ref()).collect(),
            _ => Vec::new(),
        });
        todo.extend(copied.chain([&stage.base]).filter_map(|base| match base {
            Base::Stage(index) => Some(*index),
            Base::Image(_) | Base::Scratch => None,
        }));
    }
    needed
}

/// The state of a stage so far.
#[derive(Clone)]
struct Built {
    config: StageConfig,
    layers: Vec<Layer>,
    /// A hash of the layers and everything that they depend on.
    chain: Digest,
    /// The merged tree of the first layers, and the number of layers it covers. Loaded lazily.
    tree: Option<(Arc<Tree>, usize)>,
}

struct Executor<'a> {
    host: &'a dyn BuildHost,
    log: &'a BuildLog,
    program: &'a Program,
    build_args: &'a BTreeMap<String, String>,
    scratch: PathBuf,
    contexts: Vec<File>,
    access: Arc<dyn BaseAccess>,
    owner: String,
    isolation: Isolation,
    /// The build context, loaded lazily.
    context: Option<Arc<Tree>>,
    stages: HashMap<usize, Built>,
    /// Pulled images, by reference.
    images: HashMap<String, Built>,
    step: usize,
    steps: usize,
}

impl Executor<'_> {
    async fn stage(&mut self, index: usize) -> Result<(), BuildError> {
        let stage = &self.program.stages[index];
        let name = stage.name.as_ref().map(|name| format!(" AS {name}")).unwrap_or_default();
        let base = match &stage.base {
            Base::Image(reference) => reference.clone(),
            Base::Stage(index) => self.program.stages[*index].name.clone().unwrap_or(index.to_string()),
            Base::Scratch => "scratch".to_owned(),
        };
        self.announce(&format!("FROM {base}{name}"), &[]);
        let mut built = self.base(&stage.base, stage.line).await?;
        let plan = self.program.plan(index, &built.config, self.build_args)?;
        // The plan also has the base's ONBUILD instructions.
        self.steps += plan.steps.len() - stage.instructions.len();
        for step in &plan.steps {
            self.announce(&step.text, &step.remarks);
            self.take(step, &mut built).await?;
        }
        built.config = plan.config;
        self.stages.insert(index, built);
        Ok(())
    }

    fn announce(&mut self, text: &str, remarks: &[String]) {
        self.step += 1;
        self.log.line(&format!("Step {}/{} : {text}", self.step, self.steps));
        for remark in remarks {
            self.log.line(&format!(" ---> [note] {remark}"));
        }
    }

    async fn base(&mut self, base: &Base, line: usize) -> Result<Built, BuildError> {
        match base {
            Base::Stage(index) => self
                .stages
                .get(index)
                .cloned()
                .ok_or_else(|| BuildError::at(line, "a stage that was not built")),
            Base::Scratch => {
                let layers = Vec::new();
                Ok(Built {
                    config: StageConfig::default(),
                    chain: Key::base(&self.owner, &layers),
                    layers,
                    tree: None,
                })
            }
            Base::Image(reference) => {
                if let Some(known) = self.images.get(reference) {
                    return Ok(known.clone());
                }
                let found = self.host.base(reference, &*self.access, self.log).await;
                let BaseImage { image, config } = found.map_err(|error| match error {
                    BuildError::Host(reason) => BuildError::at(line, format!("{reference}: {reason}")),
                    error => error,
                })?;
                let chain = Key::base(&self.owner, &image.layers);
                let built = Built { config, layers: image.layers, chain, tree: None };
                self.images.insert(reference.clone(), built.clone());
                Ok(built)
            }
        }
    }

    async fn take(&mut self, step: &Step, built: &mut Built) -> Result<(), BuildError> {
        let line = step.line;
        let (key, given) = match &step.action {
            Action::Configure => return Ok(()),
            Action::MakeDir(path) => (Key::dir(&built.chain, path), Given::Nothing),
            Action::Run(run) => {
                let (mut seen, mut sources) = (Vec::new(), Vec::new());
                for mount in &run.mounts {
                    let (digest, source) = self.mount_source(line, mount).await?;
                    seen.push(match mount.kind {
                        // The cache's contents are private to the owner and may end up in the layer.
                        MountKind::Cache { .. } => Key::seen_in(&digest, &self.owner),
                        MountKind::Bind | MountKind::Tmpfs => digest,
                    });
                    sources.push(source);
                }
                (Key::run(&built.chain, run, &seen), Given::Mounts(sources))
            }
            Action::Copy(copy) => {
                let fetched = Arc::new(self.fetch(line, copy).await?);
                let (key, source) = self.copy_key(line, copy, fetched.clone(), built).await?;
                (key, Given::Copy(source, fetched))
            }
        };
        let made = match self.host.cached(&key).await {
            Some(made) => {
                self.log.line(" ---> Using cache");
                made
            }
            None => {
                let made = match (&step.action, given) {
                    (Action::MakeDir(path), _) => {
                        let path = path.clone();
                        self.make(built, move |image, out| write_dir(&path, line, image, out)).await?
                    }
                    (Action::Copy(copy), Given::Copy(source, fetched)) => {
                        let (copy, source) = (copy.clone(), self.source_tree(source).await?);
                        let write = move |image: &Tree, out: &mut File| {
                            write_copy(&copy, line, &select(&copy, &source, line)?, &fetched, image, out)
                        };
                        self.make(built, write).await?
                    }
                    (Action::Run(run), Given::Mounts(sources)) if !sources.is_empty() => {
                        self.run_with_mounts(step, run, sources, built).await?
                    }
                    (Action::Run(run), _) => self.run(step, run, &built.layers, &built.chain).await?,
                    (Action::Copy(_) | Action::Configure, _) => None,
                };
                self.host.remember(&key, &made).await;
                made
            }
        };
        built.chain = Key::after(&key, &made);
        built.layers.extend(made);
        Ok(())
    }

    /// Runs a command on `layers`. `id` must uniquely identify these layers.
    async fn run(
        &self,
        step: &Step,
        run: &RunStep,
        layers: &[Layer],
        id: &Digest,
    ) -> Result<Made, BuildError> {
        if layers.is_empty() {
            return Err(BuildError::at(step.line, "scratch has no program to run: copy one there first"));
        }
        let image = Image {
            reference: format!("step of line {}", step.line),
            // Stands in for the config digest, which is not known until the image is complete.
            id: Some(*id),
            layers: layers.to_vec(),
            config: ImageConfig::default(),
        };
        let ran = self.host.run(&image, run, self.isolation, self.log).await?;
        match ran.exit_code {
            0 => Ok(ran.layer),
            exit_code => Err(BuildError::Command { line: step.line, step: step.text.clone(), exit_code }),
        }
    }

    /// Runs a command with its mounts provided as an extra layer. Writes to cache mounts persist for later
    /// RUNs, and writes to other mounts are discarded.
    async fn run_with_mounts(
        &mut self,
        step: &Step,
        run: &RunStep,
        sources: Vec<Option<Source>>,
        built: &mut Built,
    ) -> Result<Made, BuildError> {
        if built.layers.is_empty() {
            return self.run(step, run, &[], &built.chain).await;
        }
        let (_in_use, caches) = self.take_caches(run).await;
        let mut shown = Vec::with_capacity(sources.len());
        for (mount, source) in run.mounts.iter().zip(sources) {
            let kept = match caches.get(&mount.target) {
                Some(key) => self.kept_tree(key).await?,
                None => None,
            };
            shown.push(match (kept, source) {
                (Some(kept), _) => Shown::kept(mount.clone(), kept),
                (None, Some(source)) => Shown::of(mount.clone(), self.source_tree(source).await?, step.line)?,
                (None, None) => Shown { mount: mount.clone(), tree: None, source: Vec::new() },
            });
        }
        // Mounts may be nested, and the outer mount must come first.
        shown.sort_by(|one, other| one.mount.target.cmp(&other.mount.target));
        let keys: Vec<Option<Digest>> =
            shown.iter().map(|shown| caches.get(&shown.mount.target).copied()).collect();

        let (image, line) = (self.tree(built).await?, step.line);
        let below = image.clone();
        let (mounts, targets) = blocking(move || {
            let mut out = tempfile::tempfile_in(below.scratch()).map_err(no_scratch)?;
            let targets = write_mounts(&shown, line, &below, &mut out)?;
            out.rewind().map_err(no_scratch)?;
            Ok((out, targets))
        })
        .await?;
        let mounts = self.host.add_layer(mounts).await?;
        let layers = [&built.layers[..], &[mounts]].concat();
        let id = Key::after(&built.chain, &Some(mounts));
        let Some(left) = self.run(step, run, &layers, &id).await? else { return Ok(None) };

        let (blob, scratch) = (self.host.open(&left).await?, self.scratch.clone());
        let parts = blocking(move || {
            let mut tree = Tree::new(scratch);
            tree.lay(blob, left.compression, Dialect::Archive, Hashing::Nothing)?;
            split(&tree, &image, &targets)
        });
        let parts = parts.await?;
        for (index, part) in parts.mounts {
            if let Some(key) = keys[index]
                && let Err(error) = self.keep_cache(&key, part).await
            {
                self.log.line(&format!(" ---> [note] a cache is not kept: {error}"));
            }
        }
        match parts.image {
            Some(tar) => self.host.add_layer(tar).await.map(Some),
            None => Ok(None),
        }
    }

    /// Locks the caches of a RUN. Returns the guards, and the keys of the caches to save afterwards, by
    /// target.
    async fn take_caches(&self, run: &RunStep) -> (Vec<OwnedMutexGuard<()>>, BTreeMap<String, Digest>) {
        let named = run.mounts.iter().filter_map(|mount| match &mount.kind {
            MountKind::Cache { id, sharing, .. } => {
                Some((Key::folder(&self.owner, id), (*sharing, &mount.target)))
            }
            MountKind::Bind | MountKind::Tmpfs => None,
        });
        let (mut guards, mut caches) = (Vec::new(), BTreeMap::new());
        let mut by_key: BTreeMap<Digest, Vec<(Sharing, &String)>> = BTreeMap::new();
        for (key, used) in named {
            by_key.entry(key).or_default().push(used);
        }
        // Lock in key order to avoid deadlocks.
        for (key, used) in by_key {
            let is = |wanted| used.iter().any(|(sharing, _)| *sharing == wanted);
            if is(Sharing::Locked) {
                guards.push(self.host.folders().take(&key).await);
            } else if is(Sharing::Private) {
                let Some(guard) = self.host.folders().take_if_free(&key) else { continue };
                guards.push(guard);
            }
            caches.extend(used.into_iter().map(|(_, target)| (target.clone(), key)));
        }
        (guards, caches)
    }

    async fn kept_tree(&self, key: &Digest) -> Result<Option<Arc<Tree>>, BuildError> {
        let Some(Some(layer)) = self.host.cached(key).await else { return Ok(None) };
        // The layer may have been garbage-collected. The cache is then empty.
        let Ok(blob) = self.host.open(&layer).await else { return Ok(None) };
        let scratch = self.scratch.clone();
        let laid = blocking(move || {
            let mut tree = Tree::new(scratch);
            tree.lay(blob, layer.compression, Dialect::Layer, Hashing::Nothing)?;
            Ok(Arc::new(tree))
        });
        laid.await.map(Some)
    }

    /// Merges a command's writes into the current contents of a cache.
    async fn keep_cache(&self, key: &Digest, part: File) -> Result<(), BuildError> {
        let _writing = self.host.folders().take(&Key::after(key, &None)).await;
        let (kept, scratch) = (self.kept_tree(key).await?, self.scratch.clone());
        let written = blocking(move || {
            let mut tree = kept.map_or_else(|| Tree::new(scratch), Arc::unwrap_or_clone);
            tree.lay(part, Compression::None, Dialect::Layer, Hashing::Nothing)?;
            write_cache(&tree)
        });
        let made = match written.await? {
            Some(tar) => Some(self.host.add_layer(tar).await?),
            None => None,
        };
        self.host.remember(key, &made).await;
        match made {
            Some(_) => Ok(()),
            None => Err(BuildError::Host("it exceeded its size limit and was reset".into())),
        }
    }

    /// Returns a digest of a mount's source for the step's cache key, and the source. The contents of a cache
    /// mount do not affect the digest.
    async fn mount_source(
        &mut self,
        line: usize,
        mount: &Mount,
    ) -> Result<(Digest, Option<Source>), BuildError> {
        if let Some(from) = &mount.from {
            let from = self.base(from, line).await?;
            return Ok((Key::seen_in(&from.chain, &mount.source), Some(Source::Built(Box::new(from)))));
        }
        if mount.kind != MountKind::Bind {
            return Ok((Key::seen_in(&Key::base(&self.owner, &[]), ""), None));
        }
        let (tree, shown) = (self.context().await?, mount.clone());
        let context = tree.clone();
        let seen = blocking(move || {
            let shown = Shown::of(shown, tree.clone(), line)?;
            Key::seen(&Selection::of_one(&tree, shown.source))
        });
        Ok((seen.await?, Some(Source::Context(context))))
    }

    /// Downloads the URLs of an ADD.
    async fn fetch(&self, line: usize, copy: &CopyStep) -> Result<Vec<Fetched>, BuildError> {
        let mut all = Vec::with_capacity(copy.urls.len());
        for url in &copy.urls {
            let name = file_name(url).or_else(|| (!copy.dest.is_dir).then(|| "download".to_owned()));
            let name = name.ok_or_else(|| {
                BuildError::at(line, format!("{url} names no file: end the destination with a name"))
            })?;
            let content = tempfile::tempfile_in(&self.scratch).map_err(no_scratch)?;
            let fetched = self.host.fetch(url, content.try_clone().map_err(no_scratch)?).await;
            let mtime_s = fetched.map_err(|error| match error {
                BuildError::Host(reason) => BuildError::at(line, format!("ADD: {reason}")),
                error => error,
            })?;
            let mut read = content.try_clone().map_err(no_scratch)?;
            let sha256 = blocking(move || {
                read.rewind().map_err(no_scratch)?;
                sha256_of(&mut read).map_err(no_scratch)
            });
            let sha256 = sha256.await?;
            let found = Digest::new(sha256).to_string();
            if let Some(expected) = copy.checksum.as_ref().filter(|expected| **expected != found) {
                let reason = format!("ADD --checksum: {url} is {found} and not {expected}");
                return Err(BuildError::at(line, reason));
            }
            all.push(Fetched { name, content, mtime_s, sha256 });
        }
        Ok(all)
    }

    /// Returns the cache key and source of a COPY. Context files are keyed by content. A stage or image is
    /// keyed by its chain digest, so that its layers need not be opened.
    async fn copy_key(
        &mut self,
        line: usize,
        copy: &CopyStep,
        fetched: Arc<Vec<Fetched>>,
        built: &Built,
    ) -> Result<(Digest, Source), BuildError> {
        if let Some(from) = &copy.from {
            let from = self.base(from, line).await?;
            return Ok((Key::copy_from(&built.chain, copy, &from.chain), Source::Built(Box::new(from))));
        }
        let context = self.context().await?;
        let (parent, copy, tree) = (built.chain, copy.clone(), context.clone());
        let key = blocking(move || Key::copy(&parent, &copy, &fetched, &select(&copy, &tree, line)?)).await?;
        Ok((key, Source::Context(context)))
    }

    async fn source_tree(&mut self, source: Source) -> Result<Arc<Tree>, BuildError> {
        match source {
            Source::Context(tree) => Ok(tree),
            Source::Built(mut built) => self.tree(&mut built).await,
        }
    }

    /// Adds a layer to the store, written by `write` on top of the stage's current files.
    async fn make(
        &mut self,
        built: &mut Built,
        write: impl FnOnce(&Tree, &mut File) -> Result<bool, BuildError> + Send + 'static,
    ) -> Result<Made, BuildError> {
        let image = self.tree(built).await?;
        let written = blocking(move || {
            let mut out = tempfile::tempfile_in(image.scratch()).map_err(no_scratch)?;
            let changed = write(&image, &mut out)?;
            out.rewind().map_err(no_scratch)?;
            Ok(changed.then_some(out))
        });
        match written.await? {
            Some(tar) => self.host.add_layer(tar).await.map(Some),
            None => Ok(None),
        }
    }

    async fn tree(&mut self, built: &mut Built) -> Result<Arc<Tree>, BuildError> {
        let (tree, laid) =
            built.tree.take().unwrap_or_else(|| (Arc::new(Tree::new(self.scratch.clone())), 0));
        let mut blobs = Vec::new();
        for layer in &built.layers[laid..] {
            blobs.push((self.host.open(layer).await?, layer.compression));
        }
        let tree = blocking(move || {
            let mut tree = Arc::unwrap_or_clone(tree);
            for (blob, compression) in blobs {
                tree.lay(blob, compression, Dialect::Layer, Hashing::Nothing)?;
            }
            Ok(Arc::new(tree))
        })
        .await?;
        built.tree = Some((tree.clone(), built.layers.len()));
        Ok(tree)
    }

    async fn context(&mut self) -> Result<Arc<Tree>, BuildError> {
        if let Some(context) = &self.context {
            return Ok(context.clone());
        }
        let (contexts, scratch) = (std::mem::take(&mut self.contexts), self.scratch.clone());
        let context = blocking(move || {
            let mut tree = Tree::new(scratch);
            for tar in contexts {
                tree.lay(tar, Compression::None, Dialect::Context, Hashing::Contents)?;
            }
            without_ignored(tree)
        });
        let context = Arc::new(context.await?);
        self.context = Some(context.clone());
        Ok(context)
    }
}

/// An action's inputs other than the image. They are part of the cache key, so they are resolved before the
/// cache lookup.
enum Given {
    Nothing,
    Copy(Source, Arc<Vec<Fetched>>),
    Mounts(Vec<Option<Source>>),
}

enum Source {
    Context(Arc<Tree>),
    Built(Box<Built>),
}

fn without_ignored(mut context: Tree) -> Result<Tree, BuildError> {
    let Some(Kind::File(content)) = context.get(IGNORE_FILE.as_bytes()).map(|node| &node.kind) else {
        return Ok(context);
    };
    let mut text = String::new();
    let read = context.read(content).and_then(|input| input.take(IGNORE_BYTES_MAX).read_to_string(&mut text));
    read.map_err(|error| BuildError::Context(format!("read {IGNORE_FILE}: {error}")))?;
    let ignore =
        Ignore::parse(&text).map_err(|reason| BuildError::Context(format!("{IGNORE_FILE}: {reason}")))?;
    // Keep ignored directories for now, because a later rule may re-include one of their entries.
    context.retain(|path, node| node.is_dir() || !ignore.hides(path));
    let shown: BTreeSet<Vec<u8>> = context
        .paths()
        .filter(|path| !ignore.hides(path))
        .flat_map(|path| (0..path.len()).filter(|at| path[*at] == b'/').map(|end| path[..end].to_vec()))
        .collect();
    context.retain(|path, _| !ignore.hides(path) || shown.contains(path));
    Ok(context)
}

/// Returns the last segment of a URL's path.
fn file_name(url: &str) -> Option<String> {
    let url: reqwest::Url = url.parse().ok()?;
    let name = url.path_segments()?.next_back()?.to_owned();
    (!name.is_empty() && name != "." && name != "..").then_some(name)
}

fn no_scratch(error: std::io::Error) -> BuildError {
    BuildError::Host(format!("cannot write a temporary file of a build: {error}; free some disk"))
}

async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, BuildError> + Send + 'static,
) -> Result<T, BuildError> {
    tokio::task::spawn_blocking(work)
        .await
        .unwrap_or_else(|error| Err(BuildError::Host(format!("a disk task was interrupted: {error}"))))
}

#[cfg(test)]
mod tests;
