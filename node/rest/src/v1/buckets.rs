//! Validation of bucket-backed volumes.

use atoll_api_rest::VolumeBucket;
use atoll_ops::{BucketKeys, BucketSpec, Password};

use crate::common::errors::ApiError;
use crate::common::validate::sandbox_name;

const BUCKET_CHARS_MAX: usize = 255;
const REGION_CHARS_MAX: usize = 64;
const PREFIX_BYTES_MAX: usize = 512;
const KEY_CHARS_MAX: usize = 256;

pub(crate) fn parse_spec(name: String, body: VolumeBucket) -> Result<BucketSpec, ApiError> {
    let VolumeBucket { endpoint, region, bucket, prefix, read_only, access_key_id, secret_access_key } = body;
    let keys = BucketKeys::Given {
        access_key_id: validate_key("accessKeyId", access_key_id)?,
        secret_access_key: Password(validate_key("secretAccessKey", secret_access_key)?),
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
    let is_plain = |text: &str, chars_max, extra_chars: &[char]| {
        text.len() <= chars_max
            && text.starts_with(|first: char| first.is_ascii_alphanumeric())
            && text.chars().all(|letter| letter.is_ascii_alphanumeric() || extra_chars.contains(&letter))
    };
    let non_empty = |text: Option<String>| text.filter(|text| !text.is_empty());
    if !is_plain(&bucket, BUCKET_CHARS_MAX, &['-', '_', '.']) {
        return Err(invalid("bucket must be a valid bucket name"));
    }
    let endpoint = non_empty(endpoint)
        .map(|text| text.parse().map_err(|error| ApiError::Invalid(format!("bucket: endpoint {error}"))));
    let region = non_empty(region);
    if region.as_ref().is_some_and(|region| !is_plain(region, REGION_CHARS_MAX, &['-', '_'])) {
        return Err(invalid("region must be letters, digits and '-'"));
    }
    let prefix = prefix.unwrap_or_default();
    let dirs: Vec<&str> = prefix.split('/').filter(|dir| !dir.is_empty()).collect();
    if prefix.len() > PREFIX_BYTES_MAX
        || prefix.chars().any(char::is_control)
        || dirs.iter().any(|dir| matches!(*dir, "." | ".."))
    {
        return Err(invalid("prefix must be a path within the bucket, without . and .."));
    }
    Ok(BucketSpec {
        name: sandbox_name(name)?,
        endpoint: endpoint.transpose()?,
        region,
        bucket,
        prefix: dirs.join("/"),
        read_only,
        keys,
    })
}

/// Validates a credential, which must be safe to send in an HTTP header.
fn validate_key(field: &str, text: String) -> Result<String, ApiError> {
    let is_key =
        (1..=KEY_CHARS_MAX).contains(&text.len()) && text.bytes().all(|byte| byte.is_ascii_graphic());
    is_key.then_some(text).ok_or_else(|| {
        ApiError::Invalid(format!("bucket: {field} must be 1 to {KEY_CHARS_MAX} printable ASCII characters"))
    })
}

fn invalid(reason: &str) -> ApiError {
    ApiError::Invalid(format!("bucket: {reason}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn valid_bucket() -> VolumeBucket {
        VolumeBucket {
            bucket: "data".into(),
            access_key_id: "AK".into(),
            secret_access_key: "a/b+c=".into(),
            ..VolumeBucket::default()
        }
    }

    #[test]
    fn prefix_is_normalized() {
        for (input, expected) in
            [(None, ""), (Some("/a//b/"), "a/b"), (Some("/"), ""), (Some("a b/ü"), "a b/ü")]
        {
            let prefix = input.map(str::to_owned);
            assert_eq!(
                parse_spec("v".into(), VolumeBucket { prefix, ..valid_bucket() }).unwrap().prefix,
                expected
            );
        }
    }

    #[test]
    fn invalid_bucket_fields_are_rejected() {
        let some = |text: &str| Some(text.to_owned());
        for (body, needle) in [
            (VolumeBucket { bucket: String::new(), ..valid_bucket() }, "bucket must"),
            (VolumeBucket { bucket: "a/b".into(), ..valid_bucket() }, "bucket must"),
            (VolumeBucket { bucket: "-a".into(), ..valid_bucket() }, "bucket must"),
            (VolumeBucket { endpoint: some("s3.example.org"), ..valid_bucket() }, "endpoint must"),
            (VolumeBucket { region: some("eu 1"), ..valid_bucket() }, "region"),
            (VolumeBucket { prefix: some("a/../b"), ..valid_bucket() }, "prefix"),
            (VolumeBucket { prefix: some("a\nb"), ..valid_bucket() }, "prefix"),
            (VolumeBucket { access_key_id: String::new(), ..valid_bucket() }, "accessKeyId"),
            (VolumeBucket { secret_access_key: "a b".into(), ..valid_bucket() }, "secretAccessKey"),
            (VolumeBucket { secret_access_key: "a\r\nb".into(), ..valid_bucket() }, "secretAccessKey"),
        ] {
            let error = parse_spec("v".into(), body).unwrap_err().to_string();
            assert!(error.contains(needle), "{needle}: {error}");
        }
    }
}
