//! Parses paths below `/v2/`. A repository's name may contain slashes, so paths are parsed from their end.

use atoll_api::ids::OrganizationId;
use atoll_api::percent;
use atoll_images::store::{Reference, Version};
use atoll_runtime::Digest;

use super::errors::RegistryError;

const MAX_QUERY_PAIRS: usize = 16;

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Target {
    /// `/v2/`, with which clients check that this is a registry and that their credentials are valid.
    Base,
    Catalog,
    Tags(Repository),
    Manifest(Repository, Version),
    Blob(Repository, Digest),
    /// The endpoint that starts an upload.
    Uploads(Repository),
    /// An upload session, with its unparsed ID.
    Upload(Repository, String),
    Referrers,
}

/// A repository of the caller's organization.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Repository {
    pub organization_id: OrganizationId,
    /// The repository path without the organization ID.
    pub path: String,
    /// The name as the client wrote it, for links.
    pub raw_name: String,
}

impl Target {
    /// Parses a percent-encoded request path.
    pub fn parse(path: &str, caller: OrganizationId) -> Result<Target, RegistryError> {
        let path = percent_decode(path)?;
        let rest = path.strip_prefix("/v2").unwrap_or(&path);
        let rest = rest.strip_prefix('/').unwrap_or(rest);
        match rest {
            "" => return Ok(Target::Base),
            "_catalog" => return Ok(Target::Catalog),
            _ => {}
        }
        let repository = |raw_name: &str| Repository::parse(raw_name, caller);
        if let Some(raw_name) = rest.strip_suffix("/tags/list") {
            return Ok(Target::Tags(repository(raw_name)?));
        }
        if let Some(raw_name) = rest.strip_suffix("/blobs/uploads/").or(rest.strip_suffix("/blobs/uploads")) {
            return Ok(Target::Uploads(repository(raw_name)?));
        }
        let (parent, last) = rest.rsplit_once('/').ok_or_else(|| no_such_path(&path))?;
        if let Some(raw_name) = parent.strip_suffix("/blobs/uploads") {
            return Ok(Target::Upload(repository(raw_name)?, last.to_owned()));
        }
        if let Some(raw_name) = parent.strip_suffix("/blobs") {
            return Ok(Target::Blob(repository(raw_name)?, digest(last)?));
        }
        if let Some(raw_name) = parent.strip_suffix("/manifests") {
            return Ok(Target::Manifest(repository(raw_name)?, version(last)?));
        }
        if let Some(raw_name) = parent.strip_suffix("/referrers") {
            repository(raw_name)?;
            return Ok(Target::Referrers);
        }
        Err(no_such_path(&path))
    }
}

impl Repository {
    fn parse(raw_name: &str, caller: OrganizationId) -> Result<Repository, RegistryError> {
        let path = match raw_name.split_once('/') {
            Some((first, path)) => match first.parse::<uuid::Uuid>() {
                Ok(organization) if organization == caller.0 => path,
                Ok(_) => {
                    return Err(RegistryError::Denied(
                        "the API key and the repository belong to different organizations".to_owned(),
                    ));
                }
                Err(_) => raw_name,
            },
            None => raw_name,
        };
        let repository =
            Repository { organization_id: caller, path: path.to_owned(), raw_name: raw_name.to_owned() };
        // Validate the name, using an arbitrary tag.
        repository.reference(Version::Tag("latest".to_owned()))?;
        Ok(repository)
    }

    /// The image's name in the store.
    pub fn reference(&self, version: Version) -> Result<Reference, RegistryError> {
        Reference::local(&self.organization_id.to_string(), &self.path, version)
            .map_err(|error| RegistryError::NameInvalid(error.to_string()))
    }

    /// `/v2/<name>/<rest>`.
    pub fn location(&self, rest: &str) -> String {
        format!("/v2/{}/{rest}", self.raw_name)
    }
}

pub fn digest(text: &str) -> Result<Digest, RegistryError> {
    text.parse().map_err(|_| {
        RegistryError::DigestInvalid(format!("{:?} is not sha256: and 64 digits of 0-9a-f", truncate(text)))
    })
}

fn version(text: &str) -> Result<Version, RegistryError> {
    if text.contains(':') {
        return Ok(Version::Digest(digest(text)?));
    }
    text.parse().map_err(|_| RegistryError::TagInvalid(format!("{:?} is not a tag", truncate(text))))
}

/// Parses and decodes a query string.
pub fn query(text: &str) -> Result<Vec<(String, String)>, RegistryError> {
    let pairs = text.split('&').filter(|pair| !pair.is_empty()).take(MAX_QUERY_PAIRS);
    let pair = |pair: &str| {
        let (name, value) = pair.split_once('=').unwrap_or((pair, ""));
        Ok((percent_decode(name)?, percent_decode(value)?))
    };
    pairs.map(pair).collect()
}

/// Percent-decodes. A `+` is kept: none of our values contains a space, but media types contain a plus.
fn percent_decode(text: &str) -> Result<String, RegistryError> {
    percent::decode(text).ok_or_else(|| {
        RegistryError::NameInvalid("the address is not valid percent-encoded UTF-8".to_owned())
    })
}

fn no_such_path(path: &str) -> RegistryError {
    RegistryError::NoSuchPath(format!("{:?} is not a registry path", truncate(path)))
}

/// Truncates client input for use in error messages.
fn truncate(text: &str) -> String {
    text.chars().take(100).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    const ORGANIZATION: OrganizationId = OrganizationId(uuid::Uuid::from_u128(1));

    fn parsed(path: &str) -> Result<Target, RegistryError> {
        Target::parse(path, ORGANIZATION)
    }

    fn repository(raw_name: &str, path: &str) -> Repository {
        Repository { organization_id: ORGANIZATION, path: path.to_owned(), raw_name: raw_name.to_owned() }
    }

    #[test]
    fn paths_are_parsed_from_the_end() {
        let digest = Digest::of(b"x");
        let own = format!("{ORGANIZATION}/app");
        for (path, target) in [
            ("/v2".to_owned(), Target::Base),
            ("/v2/".to_owned(), Target::Base),
            ("/v2/_catalog".to_owned(), Target::Catalog),
            ("/v2/app/tags/list".to_owned(), Target::Tags(repository("app", "app"))),
            (format!("/v2/{own}/tags/list"), Target::Tags(repository(&own, "app"))),
            ("/v2/a/b/c/tags/list".to_owned(), Target::Tags(repository("a/b/c", "a/b/c"))),
            ("/v2/tags/list/tags/list".to_owned(), Target::Tags(repository("tags/list", "tags/list"))),
            (
                "/v2/blobs/manifests/v1".to_owned(),
                Target::Manifest(repository("blobs", "blobs"), "v1".parse().unwrap()),
            ),
            (
                format!("/v2/app/manifests/{digest}"),
                Target::Manifest(repository("app", "app"), Version::Digest(digest)),
            ),
            (
                format!("/v2/app/blobs/sha256%3A{}", digest.hex()),
                Target::Blob(repository("app", "app"), digest),
            ),
            ("/v2/app/blobs/uploads/".to_owned(), Target::Uploads(repository("app", "app"))),
            ("/v2/app/blobs/uploads".to_owned(), Target::Uploads(repository("app", "app"))),
            (
                "/v2/app/blobs/uploads/12-ab".to_owned(),
                Target::Upload(repository("app", "app"), "12-ab".to_owned()),
            ),
            (format!("/v2/app/referrers/{digest}"), Target::Referrers),
        ] {
            assert_eq!(parsed(&path), Ok(target), "{path}");
        }
    }

    #[test]
    fn invalid_paths_are_rejected_with_correct_status() {
        let other = uuid::Uuid::from_u128(2);
        let long = "a".repeat(300);
        for (path, status) in [
            ("/v2/app".to_owned(), 404),
            ("/v2/app/what/ever".to_owned(), 404),
            ("/v2/manifests/v1".to_owned(), 404),
            ("/v2//manifests/v1".to_owned(), 400),
            ("/v2/../app/manifests/v1".to_owned(), 400),
            ("/v2/App/manifests/v1".to_owned(), 400),
            ("/v2/a b/manifests/v1".to_owned(), 400),
            ("/v2/a%2/manifests/v1".to_owned(), 400),
            ("/v2/a%ff/manifests/v1".to_owned(), 400),
            (format!("/v2/{long}/manifests/v1"), 400),
            ("/v2/app/manifests/-v1".to_owned(), 400),
            ("/v2/app/manifests/".to_owned(), 400),
            ("/v2/app/manifests/sha256:12".to_owned(), 400),
            ("/v2/app/manifests/sha512:12".to_owned(), 400),
            ("/v2/app/blobs/latest".to_owned(), 400),
            (format!("/v2/{other}/app/manifests/v1"), 403),
        ] {
            let refused = parsed(&path).map_err(|error| error.status(&http::Method::GET).as_u16());
            assert_eq!(refused, Err(status), "{path}");
        }
    }

    #[test]
    fn queries_are_decoded_and_bounded() {
        let one = |name: &str, value: &str| vec![(name.to_owned(), value.to_owned())];

        assert_eq!(query("digest=sha256%3aab").unwrap(), one("digest", "sha256:ab"));
        assert_eq!(query("mount=a%2Fb").unwrap(), one("mount", "a/b"));
        assert!(query("").unwrap().is_empty());
        assert_eq!(query(&"a=b&".repeat(100)).unwrap().len(), MAX_QUERY_PAIRS);
        assert!(query("a=%zz").is_err());
    }

    proptest::proptest! {
        #[test]
        fn any_path_is_something_or_refused(path in ".{0,200}", query_text in ".{0,100}") {
            let _ = parsed(&format!("/v2/{path}"));
            let _ = query(&query_text);
        }
    }
}
