//! Validation of bucket-backed volumes.

use atoll_api_rest::VolumeBucket;
use atoll_ops::{BucketKeys, BucketSpec, Password};

use super::create::sandbox_name;
use crate::common::errors::ApiError;

const BUCKET_CHARS_MAX: usize = 255;
const REGION_CHARS_MAX: usize = 64;
const PREFIX_BYTES_MAX: usize = 512;
const KEY_CHARS_MAX: usize = 256;

pub(crate) fn parse_spec(name: String, asked: VolumeBucket) -> Result<BucketSpec, ApiError> {
    let VolumeBucket { endpoint, region, bucket, prefix, read_only, access_key_id, secret_access_key } =
        asked;
    let keys = BucketKeys::Given {
        access_key_id: key("accessKeyId", access_key_id)?,
        secret_access_key: Password(key("secretAccessKey", secret_access_key)?),
    };
    with_keys(name, bucket, endpoint, region, prefix, read_only.unwrap_or_default(), keys)
}

pub(crate) fn with_keys(
    name: String,
    bucket: String,
    endpoint: Option<String>,
    region: Option<String>,
    prefix: Option<String>,
    read_only: bool,
    keys: BucketKeys,
) -> Result<BucketSpec, ApiError> {
    let is_plain = |text: &str, chars_max, others: &[char]| {
        text.len() <= chars_max
            && text.starts_with(|first: char| first.is_ascii_alphanumeric())
            && text.chars().all(|letter| letter.is_ascii_alphanumeric() || others.contains(&letter))
    };
    let given = |text: Option<String>| text.filter(|text| !text.is_empty());
    if !is_plain(&bucket, BUCKET_CHARS_MAX, &['-', '_', '.']) {
        return Err(invalid("bucket must be a valid bucket name"));
    }
    let endpoint = given(endpoint)
        .map(|text| text.parse().map_err(|error| ApiError::Invalid(format!("bucket: endpoint {error}"))));
    let region = given(region);
    if region.as_ref().is_some_and(|region| !is_plain(region, REGION_CHARS_MAX, &['-', '_'])) {
        return Err(invalid("region must be letters, digits and '-'"));
    }
    let prefix = prefix.unwrap_or_default();
    let folders: Vec<&str> = prefix.split('/').filter(|folder| !folder.is_empty()).collect();
    if prefix.len() > PREFIX_BYTES_MAX
        || prefix.chars().any(char::is_control)
        || folders.iter().any(|folder| matches!(*folder, "." | ".."))
    {
        return Err(invalid("prefix must be a path within the bucket, without . and .."));
    }
    Ok(BucketSpec {
        name: sandbox_name(name)?,
        endpoint: endpoint.transpose()?,
        region,
        bucket,
        prefix: folders.join("/"),
        read_only,
        keys,
    })
}

/// Validates a credential, which must be safe to send in an HTTP header.
fn key(field: &str, text: String) -> Result<String, ApiError> {
    let is_key =
        (1..=KEY_CHARS_MAX).contains(&text.len()) && text.bytes().all(|byte| byte.is_ascii_graphic());
    is_key.then_some(text).ok_or_else(|| {
        ApiError::Invalid(format!("bucket: {field} must be 1 to {KEY_CHARS_MAX} printable ASCII characters"))
    })
}

fn invalid(why: &str) -> ApiError {
    ApiError::Invalid(format!("bucket: {why}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn asked() -> VolumeBucket {
        VolumeBucket {
            bucket: "data".into(),
            access_key_id: "AK".into(),
            secret_access_key: "a/b+c=".into(),
            ..VolumeBucket::default()
        }
    }

    #[test]
    fn a_prefix_is_kept_in_one_form() {
        for (given, kept) in [(None, ""), (Some("/a//b/"), "a/b"), (Some("/"), ""), (Some("a b/ü"), "a b/ü")]
        {
            let prefix = given.map(str::to_owned);
            assert_eq!(parse_spec("v".into(), VolumeBucket { prefix, ..asked() }).unwrap().prefix, kept);
        }
    }

    #[test]
    fn what_could_mean_something_else_to_a_service_is_refused() {
        let some = |text: &str| Some(text.to_owned());
        for (asked, word) in [
            (VolumeBucket { bucket: String::new(), ..asked() }, "bucket must"),
            (VolumeBucket { bucket: "a/b".into(), ..asked() }, "bucket must"),
            (VolumeBucket { bucket: "-a".into(), ..asked() }, "bucket must"),
            (VolumeBucket { endpoint: some("s3.example.org"), ..asked() }, "endpoint must"),
            (VolumeBucket { region: some("eu 1"), ..asked() }, "region"),
            (VolumeBucket { prefix: some("a/../b"), ..asked() }, "prefix"),
            (VolumeBucket { prefix: some("a\nb"), ..asked() }, "prefix"),
            (VolumeBucket { access_key_id: String::new(), ..asked() }, "accessKeyId"),
            (VolumeBucket { secret_access_key: "a b".into(), ..asked() }, "secretAccessKey"),
            (VolumeBucket { secret_access_key: "a\r\nb".into(), ..asked() }, "secretAccessKey"),
        ] {
            let error = parse_spec("v".into(), asked).unwrap_err().to_string();
            assert!(error.contains(word), "{word}: {error}");
        }
    }
}
