//! Adds delimiter support to object listings, as real S3 services have. `s3s-fs` lists every object under a
//! prefix.

use std::collections::BTreeSet;

use async_trait::async_trait;
use s3s::dto::*;
use s3s::{S3, S3Request, S3Response, S3Result};
use s3s_fs::FileSystem;

pub(super) struct DelimitedListing(pub(super) FileSystem);

macro_rules! delegate {
    ($($name:ident: $input:ty => $output:ty,)*) => {
        #[async_trait]
        impl S3 for DelimitedListing {
            $(async fn $name(&self, request: S3Request<$input>) -> S3Result<S3Response<$output>> {
                self.0.$name(request).await
            })*

            async fn list_objects(
                &self,
                request: S3Request<ListObjectsInput>,
            ) -> S3Result<S3Response<ListObjectsOutput>> {
                let listed = self.list_objects_v2(request.map_input(Into::into)).await?;
                Ok(listed.map_output(|listed| ListObjectsOutput {
                    contents: listed.contents,
                    common_prefixes: listed.common_prefixes,
                    delimiter: listed.delimiter,
                    name: listed.name,
                    prefix: listed.prefix,
                    max_keys: listed.max_keys,
                    ..Default::default()
                }))
            }

            async fn list_objects_v2(
                &self,
                request: S3Request<ListObjectsV2Input>,
            ) -> S3Result<S3Response<ListObjectsV2Output>> {
                let prefix = request.input.prefix.clone().unwrap_or_default();
                let delimiter = request.input.delimiter.clone();
                let listed = self.0.list_objects_v2(request).await?;
                Ok(listed.map_output(|listed| group_by_delimiter(listed, &prefix, delimiter.as_deref())))
            }
        }
    };
}

delegate! {
    create_bucket: CreateBucketInput => CreateBucketOutput,
    copy_object: CopyObjectInput => CopyObjectOutput,
    delete_bucket: DeleteBucketInput => DeleteBucketOutput,
    delete_object: DeleteObjectInput => DeleteObjectOutput,
    delete_objects: DeleteObjectsInput => DeleteObjectsOutput,
    get_bucket_location: GetBucketLocationInput => GetBucketLocationOutput,
    get_object: GetObjectInput => GetObjectOutput,
    head_bucket: HeadBucketInput => HeadBucketOutput,
    head_object: HeadObjectInput => HeadObjectOutput,
    list_buckets: ListBucketsInput => ListBucketsOutput,
    put_object: PutObjectInput => PutObjectOutput,
    create_multipart_upload: CreateMultipartUploadInput => CreateMultipartUploadOutput,
    upload_part: UploadPartInput => UploadPartOutput,
    upload_part_copy: UploadPartCopyInput => UploadPartCopyOutput,
    list_parts: ListPartsInput => ListPartsOutput,
    complete_multipart_upload: CompleteMultipartUploadInput => CompleteMultipartUploadOutput,
    abort_multipart_upload: AbortMultipartUploadInput => AbortMultipartUploadOutput,
}

fn group_by_delimiter(
    mut listed: ListObjectsV2Output,
    prefix: &str,
    delimiter: Option<&str>,
) -> ListObjectsV2Output {
    let mut prefixes = BTreeSet::new();
    let mut contents = listed.contents.take().unwrap_or_default();
    contents.retain(|object| {
        let Some(rest) = object.key.as_deref().and_then(|key| key.strip_prefix(prefix)) else { return false };
        match delimiter.and_then(|delimiter| Some((rest.split_once(delimiter)?.0, delimiter))) {
            Some((dir, delimiter)) => {
                prefixes.insert(format!("{prefix}{dir}{delimiter}"));
                false
            }
            None => true,
        }
    });
    let dir = |prefix| CommonPrefix { prefix: Some(prefix) };
    listed.common_prefixes = Some(prefixes.into_iter().map(dir).collect());
    listed.contents = Some(contents);
    listed
}
