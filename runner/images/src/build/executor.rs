//! Runs the last stage of a Dockerfile and its dependencies on a [`BuildHost`]. Cached steps are skipped, and
//! a fully cached build opens no layers.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::fs::File;
use std::io::{Read, Seek};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use atoll_api::isolation::Isolation;
use atoll_api::percent;
use atoll_runtime::{AsyncKeyGuard, Compression, Digest, Image, ImageConfig, Layer};

use super::BuildError;
use super::archive::context_compression;
use super::copy::{Fetched, write_copy, write_dir};
use super::dockerfile::{Base, Program, read};
use super::host::{BaseAccess, BaseImage, BuildHost, StepOutput};
use super::key::Key;
use super::log::BuildLog;
use super::mount_flag::{Mount, MountKind, Sharing};
use super::mounts::{ResolvedMount, split, write_cache, write_mounts};
use super::oci::config_json;
use super::pattern::{IGNORE_BYTES_MAX, IGNORE_FILE, Ignore, clean};
use super::plan::{Action, CopyStep, DirStep, RunStep, StageConfig, Step};
use super::selection::{Selection, select};
use super::tree::{Hashing, Kind, TarKind, Tree, sha256_of};

/// The largest layer that WORKDIR searches by itself before it indexes the whole image.
const TOP_LAYER_BYTES_MAX: u64 = 64 << 20;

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
    request: &BuildRequest,
    scratch: &Path,
    log: &BuildLog,
) -> Result<Image, BuildError> {
    let program = read(&request.dockerfile, &request.build_args)?;
    let last = program.stages.len() - 1;
    let contexts: std::io::Result<Vec<File>> = request.contexts.iter().map(File::try_clone).collect();
    let contexts = contexts.map_err(|error| BuildError::io("open a context", error))?;
    let mut executor = Executor {
        host,
        log,
        program: &program,
        build_args: &request.build_args,
        scratch: scratch.to_owned(),
        contexts: contexts.into(),
        access: request.access.clone(),
        owner: request.owner.clone(),
        isolation: request.isolation,
        context: None,
        stages: HashMap::new(),
        images: HashMap::new(),
        step: 0,
        steps: 0,
    };
    executor.stage_with_dependencies(last).await?;
    let stage = executor.stages.remove(&last).ok_or_else(|| BuildError::at(1, "no stage to build"))?;
    host.add_image(config_json(&stage.config, &stage.layers), &stage.layers).await
}

/// The state of a stage so far.
#[derive(Clone)]
struct Built {
    config: StageConfig,
    /// The build arguments that a stage passes on. An image has none.
    args: BTreeMap<String, String>,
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
    contexts: Arc<[File]>,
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
    async fn stage_with_dependencies(&mut self, target: usize) -> Result<(), BuildError> {
        let mut needed = self.program.needed_stages(target)?;
        needed.retain(|index| !self.stages.contains_key(index));
        self.steps +=
            needed.iter().map(|index| self.program.stages[*index].instructions.len() + 1).sum::<usize>();
        for index in needed {
            self.stage(index).await?;
        }
        Ok(())
    }

    async fn stage(&mut self, index: usize) -> Result<(), BuildError> {
        let stage = &self.program.stages[index];
        let name = stage.name.as_ref().map(|name| format!(" AS {name}")).unwrap_or_default();
        let base = match &stage.base {
            Base::Image(reference) => reference.clone(),
            Base::Stage(index) => self.program.stages[*index].name.clone().unwrap_or(index.to_string()),
            Base::Scratch => "scratch".to_owned(),
        };
        self.log_step(&format!("FROM {base}{name}"), &[]);
        let mut built = self.base(&stage.base, stage.line).await?;
        let plan = self.program.plan(index, &built.config, &built.args, self.build_args)?;
        // The plan also has the base's ONBUILD instructions.
        self.steps += plan.steps.len() - stage.instructions.len();
        // Those may read earlier stages that nothing else needs.
        for source in plan.steps.iter().flat_map(|step| step.action.sources()).collect::<Vec<_>>() {
            if let Base::Stage(source) = source
                && !self.stages.contains_key(source)
            {
                Box::pin(self.stage_with_dependencies(*source)).await?;
            }
        }
        for step in &plan.steps {
            self.log_step(&step.text, &step.notes);
            self.execute_step(step, &mut built).await?;
        }
        (built.config, built.args) = (plan.config, plan.args);
        self.stages.insert(index, built);
        Ok(())
    }

    fn log_step(&mut self, text: &str, notes: &[String]) {
        self.step += 1;
        self.log.line(&format!("Step {}/{} : {text}", self.step, self.steps));
        for note in notes {
            self.log.line(&format!(" ---> [note] {note}"));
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
                    args: BTreeMap::new(),
                    chain: Key::base(&self.owner, &layers),
                    layers,
                    tree: None,
                })
            }
            Base::Image(reference) => {
                if let Some(cached) = self.images.get(reference) {
                    return Ok(cached.clone());
                }
                let found = self.host.base(reference, &*self.access, self.log).await;
                let BaseImage { image, config } = found.map_err(|error| match error {
                    BuildError::Host(reason) => BuildError::at(line, format!("{reference}: {reason}")),
                    error => error,
                })?;
                image.layers.iter().for_each(|layer| self.access.retain(layer));
                let chain = Key::base(&self.owner, &image.layers);
                let built = Built { config, args: BTreeMap::new(), layers: image.layers, chain, tree: None };
                self.images.insert(reference.clone(), built.clone());
                Ok(built)
            }
        }
    }

    async fn execute_step(&mut self, step: &Step, built: &mut Built) -> Result<(), BuildError> {
        let line = step.line;
        let (key, inputs) = match &step.action {
            Action::Configure => return Ok(()),
            Action::MakeDir(dir) => (Key::dir(&built.chain, dir), StepInputs::Nothing),
            Action::Run(run) => {
                let (mut mount_digests, mut sources) = (Vec::new(), Vec::new());
                for mount in &run.mounts {
                    let (digest, source) = self.mount_source(line, mount).await?;
                    mount_digests.push(match mount.kind {
                        // The cache's contents are private to the owner and may end up in the layer.
                        MountKind::Cache { .. } => Key::image_mount(&digest, &self.owner),
                        MountKind::Bind | MountKind::Tmpfs => digest,
                    });
                    sources.push(source);
                }
                (Key::run(&built.chain, run, &mount_digests), StepInputs::Mounts(sources))
            }
            Action::Copy(copy) => {
                let fetched = Arc::new(self.fetch(line, copy).await?);
                let (key, source) = self.copy_key(line, copy, fetched.clone(), built).await?;
                (key, StepInputs::Copy(source, fetched))
            }
        };
        // Concurrent builds with a common prefix wait for the first one, and then find its result in the cache.
        let _running = self.host.cache_locks().lock(key).await;
        let output = match self.host.cached(&key).await {
            Some(output) => {
                self.log.line(" ---> Using cache");
                output
            }
            None => {
                let output = match (&step.action, inputs) {
                    (Action::MakeDir(dir), _) => self.make_dir(dir.clone(), line, built).await?,
                    (Action::Copy(copy), StepInputs::Copy(source, fetched)) => {
                        let (copy, source) = (copy.clone(), self.source_tree(source).await?);
                        let write = move |image: &Tree, out: &mut File| {
                            write_copy(&copy, line, &select(&copy, &source, line)?, &fetched, image, out)
                        };
                        self.create_layer(built, write).await?
                    }
                    (Action::Run(run), StepInputs::Mounts(sources)) if !sources.is_empty() => {
                        self.run_with_mounts(step, run, sources, built).await?
                    }
                    (Action::Run(run), _) => self.run(step, run, &built.layers, &built.chain).await?,
                    (Action::Copy(_) | Action::Configure, _) => None,
                };
                self.host.cache_step(&key, &output).await;
                output
            }
        };
        output.iter().for_each(|layer| self.access.retain(layer));
        built.chain = Key::after(&key, &output);
        built.layers.extend(output);
        Ok(())
    }

    async fn make_dir(
        &mut self,
        step: DirStep,
        line: usize,
        built: &mut Built,
    ) -> Result<StepOutput, BuildError> {
        // The previous step has often created the directory, and its layer is much smaller than the image.
        if let [_, .., top] = built.layers.as_slice()
            && top.blob_bytes <= TOP_LAYER_BYTES_MAX
        {
            let (blob, compression) = (self.host.open(top).await?, top.compression);
            let (mut tree, dir) =
                (Tree::new(self.scratch.clone()), step.path.trim_start_matches('/').to_owned());
            let has_dir = blocking(move || {
                // A layer with hard links into lower layers cannot be read by itself.
                let applied = tree.apply_tar(blob, compression, TarKind::Layer, Hashing::Disabled);
                Ok(applied.is_ok() && tree.get(dir.as_bytes()).is_some_and(|node| node.is_dir()))
            });
            if has_dir.await? {
                return Ok(None);
            }
        }
        self.create_layer(built, move |image, out| write_dir(&step, line, image, out)).await
    }

    /// Runs a command on `layers`. `id` must uniquely identify these layers.
    async fn run(
        &self,
        step: &Step,
        run: &RunStep,
        layers: &[Layer],
        id: &Digest,
    ) -> Result<StepOutput, BuildError> {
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
        let egress = self.access.egress_policy().map_err(BuildError::Host)?;
        let organization_id = self.access.organization_id();
        let result = self.host.run(&image, run, self.isolation, organization_id, &egress, self.log).await?;
        match result.exit_code {
            0 => Ok(result.layer),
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
    ) -> Result<StepOutput, BuildError> {
        if built.layers.is_empty() {
            return self.run(step, run, &[], &built.chain).await;
        }
        let (_guards, caches) = self.lock_caches(run).await;
        let mut resolved = Vec::with_capacity(sources.len());
        for (mount, source) in run.mounts.iter().zip(sources) {
            let cached = match caches.get(&mount.target) {
                Some(key) => self.load_cache(key).await?,
                None => None,
            };
            resolved.push(match (cached, source) {
                (Some(cached), _) => ResolvedMount::from_cache(mount.clone(), cached),
                (None, Some(source)) => {
                    ResolvedMount::resolve(mount.clone(), self.source_tree(source).await?, step.line)?
                }
                (None, None) => ResolvedMount { mount: mount.clone(), tree: None, source: Vec::new() },
            });
        }
        // Mounts may be nested, and the outer mount must come first.
        resolved.sort_by(|a, b| a.mount.target.cmp(&b.mount.target));
        let key_to_save = |ResolvedMount { mount, .. }: &ResolvedMount| match mount.kind {
            MountKind::Cache { is_read_only: false, .. } => caches.get(&mount.target).copied(),
            _ => None,
        };
        let keys: Vec<Option<Digest>> = resolved.iter().map(key_to_save).collect();

        let (image, line) = (self.tree(built).await?, step.line);
        let lower = image.clone();
        let (mounts, targets) = blocking(move || {
            let mut out = tempfile::tempfile_in(lower.scratch()).map_err(scratch_error)?;
            let targets = write_mounts(&resolved, line, &lower, &mut out)?;
            out.rewind().map_err(scratch_error)?;
            Ok((out, targets))
        })
        .await?;
        let mounts = self.host.add_layer(mounts).await?;
        let layers = [&built.layers[..], &[mounts]].concat();
        let id = Key::after(&built.chain, &Some(mounts));
        let Some(diff) = self.run(step, run, &layers, &id).await? else { return Ok(None) };

        let (blob, scratch) = (self.host.open(&diff).await?, self.scratch.clone());
        let parts = blocking(move || {
            let mut tree = Tree::new(scratch);
            tree.apply_tar(blob, diff.compression, TarKind::Archive, Hashing::Disabled)?;
            split(&tree, &image, &targets)
        });
        let parts = parts.await?;
        for (index, part) in parts.mounts {
            if let Some(key) = keys[index]
                && let Err(error) = self.save_cache(&key, part).await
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
    async fn lock_caches(&self, run: &RunStep) -> (Vec<AsyncKeyGuard<Digest>>, BTreeMap<String, Digest>) {
        let named = run.mounts.iter().filter_map(|mount| match &mount.kind {
            MountKind::Cache { id, sharing, mode, uid, gid, .. } => {
                // A user could not write to the cache that another user has filled.
                let name = format!("{mode:o} {uid}:{gid} {id}");
                Some((Key::cache_mount(&self.owner, &name), (*sharing, &mount.target)))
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
                guards.push(self.host.cache_locks().lock(key).await);
            } else if is(Sharing::Private) {
                let Some(guard) = self.host.cache_locks().try_lock(key) else { continue };
                guards.push(guard);
            }
            caches.extend(used.into_iter().map(|(_, target)| (target.clone(), key)));
        }
        (guards, caches)
    }

    async fn load_cache(&self, key: &Digest) -> Result<Option<Arc<Tree>>, BuildError> {
        let Some(Some(layer)) = self.host.cached(key).await else { return Ok(None) };
        // The layer may have been garbage-collected. The cache is then empty.
        let Ok(blob) = self.host.open(&layer).await else { return Ok(None) };
        let scratch = self.scratch.clone();
        let loading = blocking(move || {
            let mut tree = Tree::new(scratch);
            tree.apply_tar(blob, layer.compression, TarKind::Layer, Hashing::Disabled)?;
            Ok(Arc::new(tree))
        });
        loading.await.map(Some)
    }

    /// Merges a command's writes into the current contents of a cache.
    async fn save_cache(&self, key: &Digest, part: File) -> Result<(), BuildError> {
        let _writing = self.host.cache_locks().lock(Key::after(key, &None)).await;
        let (cached, scratch) = (self.load_cache(key).await?, self.scratch.clone());
        let written = blocking(move || {
            let mut tree = cached.map_or_else(|| Tree::new(scratch), Arc::unwrap_or_clone);
            tree.apply_tar(part, Compression::None, TarKind::Layer, Hashing::Disabled)?;
            write_cache(&tree)
        });
        let output = match written.await? {
            Some(tar) => Some(self.host.add_layer(tar).await?),
            None => None,
        };
        self.host.cache_step(key, &output).await;
        match output {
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
            return Ok((Key::image_mount(&from.chain, &mount.source), Some(Source::Built(Box::new(from)))));
        }
        if mount.kind != MountKind::Bind {
            return Ok((Key::image_mount(&Key::base(&self.owner, &[]), ""), None));
        }
        let (tree, bind) = (self.context().await?, mount.clone());
        let context = tree.clone();
        let digest = blocking(move || {
            let bind = ResolvedMount::resolve(bind, tree.clone(), line)?;
            Key::context_mount(&Selection::single(&tree, &bind.source))
        });
        Ok((digest.await?, Some(Source::Context(context))))
    }

    /// Downloads the URLs of an ADD.
    async fn fetch(&self, line: usize, copy: &CopyStep) -> Result<Vec<Fetched>, BuildError> {
        let mut all = Vec::with_capacity(copy.urls.len());
        for url in &copy.urls {
            let content = tempfile::tempfile_in(&self.scratch).map_err(scratch_error)?;
            let egress = self.access.egress_policy().map_err(BuildError::Host)?;
            let fetched = self.host.fetch(url, &egress, content.try_clone().map_err(scratch_error)?).await;
            let mtime_s = fetched.map_err(|error| match error {
                BuildError::Host(reason) => BuildError::at(line, format!("ADD: {reason}")),
                error => error,
            })?;
            let mut read = content.try_clone().map_err(scratch_error)?;
            let sha256 = blocking(move || {
                read.rewind().map_err(scratch_error)?;
                sha256_of(&mut read).map_err(scratch_error)
            });
            let sha256 = sha256.await?;
            let found = Digest::new(sha256).to_string();
            if let Some(expected) = copy.checksum.as_ref().filter(|expected| **expected != found) {
                let reason = format!("ADD --checksum: {url} is {found} and not {expected}");
                return Err(BuildError::at(line, reason));
            }
            all.push(Fetched { name: file_name(url), content, mtime_s, sha256 });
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
        let context = match copy.archive {
            Some(index) => self.archive(index, line).await?,
            None => self.context().await?,
        };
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
    async fn create_layer(
        &mut self,
        built: &mut Built,
        write: impl FnOnce(&Tree, &mut File) -> Result<bool, BuildError> + Send + 'static,
    ) -> Result<StepOutput, BuildError> {
        let image = self.tree(built).await?;
        let written = blocking(move || {
            let mut out = tempfile::tempfile_in(image.scratch()).map_err(scratch_error)?;
            let changed = write(&image, &mut out)?;
            out.rewind().map_err(scratch_error)?;
            Ok(changed.then_some(out))
        });
        match written.await? {
            Some(tar) => self.host.add_layer(tar).await.map(Some),
            None => Ok(None),
        }
    }

    async fn tree(&mut self, built: &mut Built) -> Result<Arc<Tree>, BuildError> {
        let (tree, applied) =
            built.tree.take().unwrap_or_else(|| (Arc::new(Tree::new(self.scratch.clone())), 0));
        let mut blobs = Vec::new();
        for layer in &built.layers[applied..] {
            blobs.push((self.host.open(layer).await?, layer.compression));
        }
        let tree = blocking(move || {
            let mut tree = Arc::unwrap_or_clone(tree);
            for (blob, compression) in blobs {
                tree.apply_tar(blob, compression, TarKind::Layer, Hashing::Disabled)?;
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
        let (contexts, scratch) = (self.contexts.clone(), self.scratch.clone());
        let context = blocking(move || without_ignored(read_contexts(&contexts, scratch)?));
        let context = Arc::new(context.await?);
        self.context = Some(context.clone());
        Ok(context)
    }

    /// Reads one uploaded context by itself. Its uploader has already applied the ignore rules.
    async fn archive(&self, index: usize, line: usize) -> Result<Arc<Tree>, BuildError> {
        if index >= self.contexts.len() {
            return Err(BuildError::at(
                line,
                format!("the build has no uploaded context with index {index}"),
            ));
        }
        let (contexts, scratch) = (self.contexts.clone(), self.scratch.clone());
        blocking(move || read_contexts(&contexts[index..=index], scratch).map(Arc::new)).await
    }
}

fn read_contexts(tars: &[File], scratch: PathBuf) -> Result<Tree, BuildError> {
    let mut tree = Tree::new(scratch);
    for tar in tars {
        let file = tar.try_clone().map_err(|error| BuildError::io("open a context", error))?;
        tree.apply_tar(file, context_compression(tar), TarKind::Context, Hashing::Contents)?;
    }
    Ok(tree)
}

/// An action's inputs other than the image. They are part of the cache key, so they are resolved before the
/// cache lookup.
enum StepInputs {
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
    let mut bytes = Vec::new();
    let read =
        context.read(content).and_then(|input| input.take(IGNORE_BYTES_MAX + 1).read_to_end(&mut bytes));
    read.map_err(|error| match error.kind() {
        // Reading from a compressed context writes a decompressed copy.
        std::io::ErrorKind::StorageFull => scratch_error(error),
        _ => BuildError::Context(format!("read {IGNORE_FILE}: {error}")),
    })?;
    let ignore = Ignore::from_bytes(&bytes)
        .map_err(|reason| BuildError::Context(format!("{IGNORE_FILE}: {reason}")))?;
    // Keep ignored directories for now, because a later rule may re-include one of their entries.
    context.retain(|path, node| node.is_dir() || !ignore.is_ignored(path));
    let included_parents: BTreeSet<Vec<u8>> = context
        .paths()
        .filter(|path| !ignore.is_ignored(path))
        .flat_map(|path| (0..path.len()).filter(|at| path[*at] == b'/').map(|end| path[..end].to_vec()))
        .collect();
    context.retain(|path, _| !ignore.is_ignored(path) || included_parents.contains(path));
    Ok(context)
}

/// Returns the last segment of a URL's path, or BuildKit's name for a download without one.
fn file_name(url: &str) -> String {
    let url = url.parse::<reqwest::Url>().ok();
    let path = url.as_ref().map_or("", reqwest::Url::path);
    let path = clean(&percent::decode(path).unwrap_or_else(|| path.to_owned()));
    let name = path.rsplit('/').next().filter(|name| !name.is_empty() && !name.contains('\0'));
    name.unwrap_or("__unnamed__").to_owned()
}

fn scratch_error(error: std::io::Error) -> BuildError {
    BuildError::io("write a temporary file of a build", error)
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
