//! `atoll image`: imports, tags, lists and removes an organization's images through any node's registry.
//!
//! This also works in air-gapped clusters: an image imported as `docker.io/library/python:3.12` is used for
//! `python:3.12`.

use std::path::Path;

use anyhow::{Context, Result, bail, ensure};
use atoll_images::store::{
    Imported, ManifestOrIndex, Progress, Reference, Registries, Store, StoreConfig, Version,
};
use atoll_process::signals;
use atoll_runtime::Digest;
use atoll_store::names::{from_imported_path, imported_path};
use reqwest::{Method, Response, StatusCode};
use serde::{Deserialize, Serialize};

use crate::args::{ApiArgs, ImageCommand, Output, ShowArgs};
use crate::client::Client;
use crate::client::responses::ErrorDetails;
use crate::host::base_snapshot::{self, Freshness};
use crate::output::{Table, print_line, show};
use crate::progress::with_spinner;
use crate::{terminal, views};

const PAGE_SIZE: usize = 1_000;

pub async fn run(command: ImageCommand) -> Result<()> {
    match command {
        ImageCommand::Import { file, name, api } => {
            let print = |name: &Reference, digest: Digest| print_line(format_args!("{name}  {digest}"));
            import(&file, name.as_deref(), &RegistryClient::new(&api)?, print).await
        }
        ImageCommand::Tag { source, target, api } => {
            tag(&source.parse()?, &target.parse()?, &RegistryClient::new(&api)?).await
        }
        ImageCommand::Make { snapshot, update, cache_dir } => {
            let freshness = if update { Freshness::Current } else { Freshness::Cached };
            base_snapshot::build(&snapshot, freshness, &cache_dir, &signals::stop_requested()?).await
        }
        ImageCommand::List(ShowArgs { output, api }) => list(&RegistryClient::new(&api)?, output).await,
        ImageCommand::Remove { name, api } => {
            let name: Reference = name.parse()?;
            let path = manifest_path(&name)?;
            RegistryClient::new(&api)?
                .request(Method::DELETE, &path, None)
                .await
                .with_context(|| format!("remove {name}"))?;
            terminal::success(format_args!("Removed image {name}"));
            Ok(())
        }
    }
}

/// Imports the only image in `file`, without printing it.
pub(super) async fn import_as(file: &Path, name: &str, api: &ApiArgs) -> Result<()> {
    import(file, Some(name), &RegistryClient::new(api)?, |_, _| {}).await
}

async fn import(
    file: &Path,
    name: Option<&str>,
    registry: &RegistryClient,
    on_imported: fn(&Reference, Digest),
) -> Result<()> {
    let name: Option<Reference> = name.map(str::parse).transpose()?;
    let scratch = tempfile::tempdir().context("create a temporary directory for the image's blobs")?;
    // A layout is read in place, and the registry verifies the blobs that it does not have yet.
    let seeds = Vec::from_iter(file.is_dir().then(|| file.to_owned()));
    let config = StoreConfig { dir: scratch.path().to_owned(), seeds, registries: Registries::default() };
    let store = Store::open_scratch(config)?;
    let error_context = || format!("read {}", file.display());
    let imported = match file.is_dir() {
        true => store.import_layout(file).await.with_context(error_context)?,
        false => {
            let file = tokio::fs::File::open(file).await.with_context(error_context)?;
            store.import_archive(file).await.with_context(error_context)?
        }
    };
    for (digest, names) in assign_names(imported, name)? {
        // If the layout lacks the images of other platforms, import only the image for this platform.
        let digest = match is_complete(&store, digest)? {
            true => digest,
            false => store.pull(&digest.to_string(), None, Progress::default()).await?.digest,
        };
        for name in names {
            let repository = imported_path(&name)?;
            let version = version(&name);
            let push = async || registry.push(&store, &repository, digest, &version).await;
            with_spinner(&format!("sending {name}"), registry.client.idempotent(push))
                .await
                .with_context(|| format!("import {name}"))?;
            on_imported(&name, digest);
        }
    }
    Ok(())
}

/// Stores the source's manifest under another name. An organization's repositories share their blobs.
async fn tag(source: &Reference, target: &Reference, registry: &RegistryClient) -> Result<()> {
    let response = registry.request(Method::GET, &manifest_path(source)?, None).await;
    let response =
        response.with_context(|| format!("find {source} among the images in `atoll image list`"))?;
    let json = response.bytes().await.with_context(|| format!("read the manifest of {source}"))?;
    let digest = Digest::of(&json);
    let body = (ManifestOrIndex::read(&json)?.media_type().to_owned(), json.into());
    registry
        .request(Method::PUT, &manifest_path(target)?, Some(body))
        .await
        .with_context(|| format!("create {target}"))?;
    print_line(format_args!("{target}  {digest}"));
    Ok(())
}

fn manifest_path(name: &Reference) -> Result<String> {
    Ok(format!("{}/manifests/{}", imported_path(name)?, version(name)))
}

/// Returns the names to push each image under.
fn assign_names(imported: Vec<Imported>, name: Option<Reference>) -> Result<Vec<(Digest, Vec<Reference>)>> {
    if let Some(name) = name {
        let [image] = imported.as_slice() else {
            bail!("the file has {} images, but --name requires exactly one", imported.len());
        };
        return Ok(vec![(image.digest, vec![name])]);
    }
    let named = imported.into_iter().map(|image| (image.digest, image.names)).collect::<Vec<_>>();
    ensure!(!named.is_empty(), "the file has no image");
    ensure!(
        named.iter().all(|(_, names)| !names.is_empty()),
        "the image in the file has no name; pass --name, such as docker.io/library/python:3.12"
    );
    Ok(named)
}

/// Returns whether the store has every blob that the manifest references.
fn is_complete(store: &Store, digest: Digest) -> Result<bool> {
    let Some(parsed) = manifest(store, digest)? else { return Ok(false) };
    match &parsed.1 {
        ManifestOrIndex::Manifest(_) => {
            Ok(parsed.1.references().iter().all(|digest| store.open_local(digest).is_some()))
        }
        ManifestOrIndex::Index(index) => {
            for entry in &index.manifests {
                if !is_complete(store, entry.digest)? {
                    return Ok(false);
                }
            }
            Ok(true)
        }
    }
}

fn manifest(store: &Store, digest: Digest) -> Result<Option<(Vec<u8>, ManifestOrIndex)>> {
    let Some((mut file, _)) = store.open_local(&digest) else { return Ok(None) };
    let mut json = Vec::new();
    std::io::Read::read_to_end(&mut file, &mut json)?;
    let parsed = ManifestOrIndex::read(&json)?;
    Ok(Some((json, parsed)))
}

/// An entry in the output of `atoll image list`.
#[derive(Serialize)]
struct ImageEntry {
    name: String,
    digest: String,
}

async fn list(registry: &RegistryClient, output: Option<Output>) -> Result<()> {
    let mut images = Vec::new();
    for repository in registry.list_all("_catalog").await? {
        for tag in registry.list_all(&format!("{repository}/tags/list")).await? {
            let manifest =
                registry.request(Method::HEAD, &format!("{repository}/manifests/{tag}"), None).await?;
            let digest =
                manifest.headers().get("docker-content-digest").and_then(|digest| digest.to_str().ok());
            let (repository, digest) = (from_imported_path(&repository), digest.unwrap_or_default());
            let image = ImageEntry { name: format!("{repository}:{tag}"), digest: digest.to_owned() };
            match output {
                None if !terminal::wants_view(output) => {
                    print_line(format_args!("{}  {}", image.name, image.digest))
                }
                _ => images.push(image),
            }
        }
    }
    if terminal::wants_view(output) {
        views::resources::images(images.iter().map(|image| (&image.name, &image.digest)));
    } else if let Some(output) = output {
        let rows = images.iter().map(|image| [image.name.clone(), image.digest.clone()]);
        show(output, &images, || Table::new(["NAME", "DIGEST"], rows))?;
    }
    Ok(())
}

fn version(name: &Reference) -> String {
    match &name.version {
        Version::Tag(tag) => tag.clone(),
        Version::Digest(digest) => digest.to_string(),
    }
}

/// A client for a node's OCI registry, scoped to the API key's organization.
struct RegistryClient {
    client: Client,
    /// For example `http://node:9100/v2/`.
    base: String,
}

impl RegistryClient {
    fn new(api: &ApiArgs) -> Result<RegistryClient> {
        let client = Client::without_timeout(api)?;
        let api = client.url("");
        let base = format!("{}/v2/", api.strip_suffix("/api").unwrap_or(&api));
        Ok(RegistryClient { client, base })
    }

    async fn push(&self, store: &Store, repository: &str, digest: Digest, version: &str) -> Result<()> {
        let (json, parsed) = manifest(store, digest)?.with_context(|| format!("{digest} is missing"))?;
        match &parsed {
            ManifestOrIndex::Manifest(_) => {
                for blob in parsed.references() {
                    self.push_blob(store, repository, blob).await?;
                }
            }
            ManifestOrIndex::Index(index) => {
                for entry in &index.manifests {
                    let version = entry.digest.to_string();
                    Box::pin(self.push(store, repository, entry.digest, &version)).await?;
                }
            }
        }
        let body = Some((parsed.media_type().to_owned(), json.into()));
        self.request(Method::PUT, &format!("{repository}/manifests/{version}"), body).await.map(drop)
    }

    async fn push_blob(&self, store: &Store, repository: &str, blob: Digest) -> Result<()> {
        let existing =
            self.send(Method::HEAD, &format!("{}{repository}/blobs/{blob}", self.base), None).await?;
        if existing.status().is_success() {
            return Ok(());
        }
        let (file, _) = store.open_local(&blob).with_context(|| format!("{blob} is missing"))?;
        let response = self.request(Method::POST, &format!("{repository}/blobs/uploads/"), None).await?;
        let location =
            response.headers().get(reqwest::header::LOCATION).and_then(|value| value.to_str().ok());
        let mut upload = reqwest::Url::parse(&self.base)?
            .join(location.context("the upload response has no Location header")?)?;
        upload.query_pairs_mut().append_pair("digest", &blob.to_string());
        let body = reqwest::Body::from(tokio::fs::File::from_std(file));
        let content_type = "application/octet-stream".to_owned();
        error_for_status(self.send(Method::PUT, upload.as_str(), Some((content_type, body))).await?)
            .await
            .map(drop)
    }

    /// Collects every page of a list.
    async fn list_all(&self, path: &str) -> Result<Vec<String>> {
        let mut items: Vec<String> = Vec::new();
        loop {
            let last = items.last().map(|last| format!("&last={last}")).unwrap_or_default();
            let page = self.request(Method::GET, &format!("{path}?n={PAGE_SIZE}{last}"), None).await?;
            let NamePage { names } = page.json().await.context("read a list")?;
            let is_last = names.len() < PAGE_SIZE;
            items.extend(names);
            if is_last {
                return Ok(items);
            }
        }
    }

    async fn request(
        &self,
        method: Method,
        path: &str,
        body: Option<(String, reqwest::Body)>,
    ) -> Result<Response> {
        error_for_status(self.send(method, &format!("{}{path}", self.base), body).await?)
            .await
            .map_err(|error| self.client.error(error))
    }

    async fn send(
        &self,
        method: Method,
        url: &str,
        body: Option<(String, reqwest::Body)>,
    ) -> Result<Response> {
        let mut request = self.client.request(method, url);
        if let Some((content_type, body)) = body {
            request = request.header(reqwest::header::CONTENT_TYPE, content_type).body(body);
        }
        self.client.execute(request, url).await
    }
}

#[derive(Deserialize)]
struct NamePage {
    #[serde(rename = "repositories", alias = "tags")]
    names: Vec<String>,
}

#[derive(Default, Deserialize)]
struct RegistryErrors {
    errors: Vec<ErrorDetails>,
}

async fn error_for_status(response: Response) -> Result<Response> {
    let status = response.status();
    if status.is_success() {
        return Ok(response);
    }
    let body: RegistryErrors = response.json().await.unwrap_or_default();
    let message = body.errors.into_iter().next().and_then(|error| error.message);
    match status {
        StatusCode::NOT_FOUND if message.is_none() => bail!("there is no such image"),
        _ => bail!("{}", message.unwrap_or_else(|| status.to_string())),
    }
}
