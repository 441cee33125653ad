//! S3 buckets that sandboxes mount as volumes. They are cluster-wide rather than regional, because any node
//! can mount them.

mod service;

use std::sync::Arc;

use atoll_api::access::Caller;
use atoll_api::buckets::{BucketAccess, BucketMount, Endpoint};
use atoll_api::ids::{RegionName, RequestId, SandboxId};
use atoll_api::permissions::Permission;
use atoll_api::sandbox::VolumeMount;
use atoll_api::secrets::{HTTPS_PORT, SecretHost};
use atoll_cluster::context::NodeContext;
use atoll_cluster::leader::webhooks::destination_policy::DestinationPolicy;
use atoll_cluster::owner::buckets::seal_purpose;
use atoll_cluster::owner::secrets::unseal_value;
use atoll_common::clock::now_ms;
use atoll_common::secrets::Secrets;
use atoll_consensus::group::ClusterGroup;
use atoll_consensus::state::cluster::{BucketRecord, ClusterCommand, ClusterOutcome};
use atoll_consensus::state::region::{RegionRejection, summarize_names};
use atoll_ops::regional::{DeleteVolume, UsersOfBucket, Volume};
use atoll_ops::*;
use futures_util::future::join_all;
use tracing::info;

use crate::catalogue::map_rejection;
use crate::plane::ControlPlane;
use crate::records::Records;
use crate::region::unavailable;

use service::Detail;
pub use service::destination_policy;

/// The AWS default. Requests to other S3 services must name a region too.
const DEFAULT_REGION: &str = "us-east-1";
/// More than the number of sandboxes that an error message lists.
const MAX_LISTED_USERS: usize = 10;
pub(crate) const NO_CLIENT: &str = "no node here can mount a bucket; that requires the embedded runtime, /dev/fuse and rclone (`apt install rclone`)";

pub(crate) struct BucketHandler {
    home: RegionName,
    cluster: ClusterGroup,
    secrets: Arc<Secrets>,
    destination_policy: Arc<DestinationPolicy>,
    records: Arc<Records>,
}

impl BucketHandler {
    pub(crate) fn new(
        node: &NodeContext,
        destination_policy: Arc<DestinationPolicy>,
        records: Arc<Records>,
    ) -> BucketHandler {
        BucketHandler {
            home: node.home.clone(),
            cluster: node.cluster.clone(),
            secrets: node.secrets.clone(),
            destination_policy,
            records,
        }
    }

    pub(crate) async fn users_of_bucket(
        &self,
        caller: &Caller,
        bucket_id: SandboxId,
    ) -> Result<Vec<String>, OpError> {
        self.records.linearize().await?;
        Ok(self.records.group.read(|state| {
            let users = state.users_of_bucket(caller.organization_id, bucket_id);
            users.take(MAX_LISTED_USERS).map(str::to_owned).collect()
        }))
    }

    /// Looks up a bucket in the local replica.
    pub(crate) fn find(&self, caller: &Caller, volume: &SandboxReference) -> Option<BucketView> {
        self.cluster.read(|state| {
            let mut own = state.buckets_of(caller.organization_id);
            let found = own.find(|(id, record)| match volume {
                SandboxReference::Id(wanted) => wanted == *id,
                SandboxReference::Name(wanted) => *wanted == record.name,
            });
            found.map(|(bucket_id, record)| BucketView { bucket_id: *bucket_id, record: record.clone() })
        })
    }

    /// Like `find`, but checks that the bucket was not just deleted through another node.
    async fn find_confirmed(&self, caller: &Caller, volume: &SandboxReference) -> Option<BucketView> {
        self.find(caller, volume)?;
        self.cluster.catch_up().await;
        self.find(caller, volume)
    }

    /// Fails if a bucket has this name. Volumes and buckets share one namespace.
    pub(crate) async fn require_name_available(&self, caller: &Caller, name: &str) -> Result<(), OpError> {
        self.cluster.catch_up().await;
        match self.find(caller, &SandboxReference::Name(name.to_owned())) {
            None => Ok(()),
            Some(_) => Err(OpError::Conflict(format!("a volume named {name} already exists"))),
        }
    }

    async fn linearize(&self) -> Result<(), OpError> {
        self.cluster.linearize().await.map_err(unavailable)
    }

    async fn create(&self, caller: &Caller, spec: BucketSpec) -> Result<BucketView, OpError> {
        let BucketSpec { name, endpoint, region, bucket, prefix, read_only, keys } = spec;
        let region = region.unwrap_or_else(|| DEFAULT_REGION.to_owned());
        let endpoint = match endpoint {
            Some(endpoint) => endpoint,
            None => aws_endpoint(&region)?,
        };
        // `PutBucket` checks this too, but only after the node has contacted the endpoint.
        let policy = self.cluster.read(|state| state.egress_policy(caller.organization_id));
        let policy = policy.map_err(|error| OpError::NotFound(error.to_string()))?;
        policy.check_host(&endpoint.host, None).map_err(OpError::BadRequest)?;
        let detail =
            if matches!(keys, BucketKeys::OfSecrets { .. }) { Detail::Summary } else { Detail::Full };
        let (access_key_id, secret_access_key) = self.keys(caller, keys, &endpoint)?;
        let access =
            BucketAccess { endpoint, region, bucket, prefix, read_only, access_key_id, secret_access_key };
        service::check(&self.destination_policy, &access, detail).await.map_err(OpError::BadRequest)?;
        let ordinal = self.cluster.read(|state| state.regions.get(&self.home).map(|region| region.ordinal));
        let ordinal = ordinal
            .ok_or_else(|| OpError::unavailable(format!("region {} is initializing", self.home), 1))?;
        let bucket_id = SandboxId::new(ordinal, rand::random());
        let BucketAccess { endpoint, region, bucket, prefix, access_key_id, secret_access_key, .. } = access;
        let mut record = BucketRecord {
            organization_id: caller.organization_id,
            name,
            endpoint,
            region,
            bucket,
            prefix,
            read_only,
            sealed_key: Vec::new(),
            created_at_ms: now_ms(),
        };
        let key = serde_json::json!([access_key_id, secret_access_key]).to_string();
        loop {
            let secret = self.secrets.current();
            record.sealed_key = secret.seal(&seal_purpose(bucket_id), key.as_bytes());
            let put = ClusterCommand::PutBucket { bucket_id, bucket: Box::new(record.clone()) };
            match self.cluster.propose(put).await.map_err(unavailable)? {
                ClusterOutcome::Applied => {}
                ClusterOutcome::Rejected(rejection) => return Err(map_rejection(rejection)),
            }
            // If the cluster secret was rotated concurrently, the key must be sealed again.
            if self.secrets.current() == secret {
                info!(%bucket_id, bucket = record.bucket, "bucket volume created");
                return Ok(BucketView { bucket_id, record });
            }
        }
    }

    /// Resolves the access keys. A secret can be used only with an endpoint that its host list allows.
    fn keys(
        &self,
        caller: &Caller,
        keys: BucketKeys,
        endpoint: &Endpoint,
    ) -> Result<(String, String), OpError> {
        let (id_secret, key_secret) = match keys {
            BucketKeys::Given { access_key_id, secret_access_key: Password(key) } => {
                return Ok((access_key_id, key));
            }
            BucketKeys::OfSecrets { access_key_id, secret_access_key } => (access_key_id, secret_access_key),
        };
        if !caller.has_permission(Permission::ManageSecrets) {
            return Err(OpError::Forbidden(format!(
                "using secrets as bucket keys requires the permission {}",
                Permission::ManageSecrets
            )));
        }
        let value = |name: &str| {
            let found = self.cluster.read(|state| {
                let mut own = state.secrets_of(caller.organization_id);
                own.find(|(_, secret)| secret.name == name).map(|(id, secret)| (*id, secret.clone()))
            });
            let unknown = || OpError::BadRequest(format!("there is no secret named {name:?}"));
            let (id, secret) = found.ok_or_else(unknown)?;
            let matches_endpoint = |host: &String| {
                // The bucket client bypasses the egress proxy, which enforces scopes.
                host.parse::<SecretHost>().is_ok_and(|host| {
                    host.scope.is_unlimited() && host.matches(&endpoint.host, endpoint.port)
                })
            };
            // As in a sandbox, a secret without hosts is for any HTTPS server on port 443.
            let is_allowed = match secret.hosts.is_empty() {
                true => endpoint.port == HTTPS_PORT && !secret.header_rules_only,
                false => secret.hosts.iter().any(matches_endpoint),
            };
            // Owners may change the hosts anyway, and their private S3 servers often have no name or certificate.
            let is_owner = caller.permissions.is_none();
            if !endpoint.tls && !is_owner {
                return Err(OpError::Forbidden(format!(
                    "only an owner may send the secret {name} without HTTPS"
                )));
            }
            if !(is_allowed || is_owner && secret.hosts.is_empty()) {
                let message =
                    format!("the secret {name} may not be sent to {endpoint}; add that host to the secret");
                return Err(OpError::BadRequest(message));
            }
            unseal_value(&self.secrets.current(), id, &secret).ok_or_else(unknown)
        };
        Ok((value(&id_secret)?, value(&key_secret)?))
    }
}

fn aws_endpoint(region: &str) -> Result<Endpoint, OpError> {
    let endpoint = format!("https://s3.{region}.amazonaws.com").parse();
    endpoint.map_err(|_| OpError::BadRequest(format!("there is no region {region:?}: give the endpoint")))
}

impl ControlPlane {
    /// Lists buckets and the volumes of all regions.
    pub(crate) async fn list_any_volumes(
        &self,
        caller: &Caller,
        request_id: &RequestId,
    ) -> Result<VolumeList, OpError> {
        let mut list = self.list_volumes(caller, request_id).await?;
        self.cluster.catch_up().await;
        let buckets = self.cluster.read(|state| {
            let own = state.buckets_of(caller.organization_id);
            let view = |(id, record): (&SandboxId, &BucketRecord)| BucketView {
                bucket_id: *id,
                record: record.clone(),
            };
            own.map(view).collect::<Vec<_>>()
        });
        list.volumes.extend(buckets.into_iter().map(AnyVolume::Bucket));
        Ok(list)
    }

    pub(crate) async fn find_volume(
        &self,
        caller: &Caller,
        request_id: &RequestId,
        volume: &SandboxReference,
    ) -> Result<AnyVolume, OpError> {
        if let Some(bucket) = self.bucket_handler.find_confirmed(caller, volume).await {
            return Ok(AnyVolume::Bucket(bucket));
        }
        let op = Volume { volume: volume.clone() }.into();
        let region = match volume {
            SandboxReference::Id(id) => self.region_by_ordinal(id.region()),
            SandboxReference::Name(_) => None,
        };
        // These futures are large because they dispatch every operation, so box them.
        let found = match &region {
            Some(region) => Box::pin(self.perform_in(region, caller, request_id, op)).await,
            None => Box::pin(self.perform_by_name(caller, request_id, op)).await,
        };
        match found {
            Ok(found) => Ok(AnyVolume::Disk(Volume::read(found)?)),
            Err(error @ OpError::NotFound(_)) => {
                // The volume may be a bucket that was just registered through another node.
                self.bucket_handler.linearize().await?;
                self.bucket_handler.find(caller, volume).map(AnyVolume::Bucket).ok_or(error)
            }
            Err(error) => Err(error),
        }
    }

    pub(crate) async fn create_bucket(
        &self,
        caller: &Caller,
        request_id: &RequestId,
        spec: BucketSpec,
    ) -> Result<AnyVolume, OpError> {
        let name = SandboxReference::Name(spec.name.clone());
        match Box::pin(self.find_volume(caller, request_id, &name)).await {
            Ok(_) => return Err(OpError::Conflict(format!("a volume named {name} already exists"))),
            Err(OpError::NotFound(_)) => {}
            Err(error) => return Err(error),
        }
        Ok(AnyVolume::Bucket(self.bucket_handler.create(caller, spec).await?))
    }

    /// Deletes a volume. For a bucket, only the registration is removed and its contents are untouched.
    pub(crate) async fn delete_any_volume(
        &self,
        caller: &Caller,
        request_id: &RequestId,
        volume: &SandboxReference,
    ) -> Result<(), OpError> {
        let BucketView { bucket_id, .. } = match self.find_volume(caller, request_id, volume).await? {
            AnyVolume::Bucket(bucket) => bucket,
            AnyVolume::Disk(view) => {
                let delete = DeleteVolume { volume: view.disk.sandbox_id.into() };
                let region = &view.disk.region;
                let deleted = self.perform_in(region, caller, request_id, delete.into());
                return DeleteVolume::read(Box::pin(deleted).await?);
            }
        };
        let op = || UsersOfBucket { bucket_id }.into();
        let mut users = UsersOfBucket::read(Box::pin(self.perform_local(caller, op())).await?)?;
        let others = self.other_regions();
        let requests = others.iter().map(|region| self.forwarder.forward(region, caller, request_id, op()));
        for response in join_all(requests).await {
            users.extend(UsersOfBucket::read(response?)?);
        }
        if let Some(users) = summarize_names(users.iter().map(String::as_str)) {
            return Err(OpError::Conflict(RegionRejection::VolumeInUse(users).to_string()));
        }
        let organization_id = caller.organization_id;
        let delete = ClusterCommand::DeleteBucket { bucket_id, organization_id, now_ms: Some(now_ms()) };
        match self.cluster.propose(delete).await.map_err(unavailable)? {
            ClusterOutcome::Applied => Ok(()),
            ClusterOutcome::Rejected(rejection) => Err(map_rejection(rejection)),
        }
    }

    /// Moves the mounts that refer to buckets from `create.volumes` to `create.buckets`, and checks nested mounts
    /// and versions.
    pub(crate) async fn with_buckets(
        &self,
        caller: &Caller,
        mut create: CreateSandbox,
    ) -> Result<CreateSandbox, OpError> {
        if !create.volumes.is_empty() {
            self.cluster.catch_up().await;
        }
        let volumes = std::mem::take(&mut create.volumes);
        for spec in volumes.iter().cloned() {
            let bucket = self.bucket_handler.find(caller, &spec.volume);
            if spec.is_version && bucket.is_some() {
                return Err(OpError::BadRequest(format!(
                    "volumes: {} is a bucket, which has no versions; omit @latest",
                    spec.volume
                )));
            }
            if spec.is_version && !self.cluster.is_upgraded() {
                return Err(OpError::Conflict(
                    "volumes: a version cannot be mounted until the cluster's upgrade is complete; \
                     see `atoll cluster upgrade-status`"
                        .to_owned(),
                ));
            }
            let prefix = format!("{}/", spec.path);
            if let Some(MountSpec { path, .. }) = volumes.iter().find(|inner| inner.path.starts_with(&prefix))
            {
                // A bucket does not keep empty directories, so the mount point would disappear.
                if bucket.is_some() {
                    return Err(OpError::BadRequest(format!(
                        "volumes: {path} is within a bucket's mount path"
                    )));
                }
                if !self.cluster.is_upgraded() {
                    return Err(OpError::Conflict(format!(
                        "volumes: {path} cannot be within another mount until the cluster's upgrade is complete; \
                         see `atoll cluster upgrade-status`"
                    )));
                }
            }
            let Some(BucketView { bucket_id, record }) = bucket else {
                create.volumes.push(spec);
                continue;
            };
            let MountSpec { volume: _, path, sub_path, read_only, is_version: _ } = spec;
            let read_only = read_only || record.read_only;
            let mount = VolumeMount { volume: bucket_id, name: record.name, path, sub_path, read_only };
            create.buckets.push(BucketMount { mount, access: None });
        }
        Ok(create)
    }
}
