//! Routes each verb to the region that must carry it out.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use atoll_api::access::Caller;
use atoll_api::ids::{RegionName, RegionOrdinal, RequestId};
use atoll_api::tokens::SshToken;
use atoll_api::trace::SPANS;
use atoll_cluster::routing::forward::Forwarder;
use atoll_consensus::group::ClusterGroup;
use atoll_ops::sandboxes::{self as ask, SandboxVerb};
use atoll_ops::*;
use futures_util::future::join_all;
use tokio_util::task::TaskTracker;
use tracing::{Instrument, info_span};

use crate::catalogue::CatalogueVerbs;
use crate::cluster::ClusterVerbs;
use crate::organizations::default_region;
use crate::organizations::members::MemberVerbs;
use crate::region::RegionVerbs;
use crate::requirements::not_suspended;
use crate::sandboxes::create::isolation_of;
use crate::volumes::buckets::BucketVerbs;
use crate::webhooks::endpoints::WebhookVerbs;

pub struct ControlPlane {
    pub home: RegionName,
    pub names_per_region: bool,
    pub cluster: ClusterGroup,
    pub cluster_verbs: ClusterVerbs,
    pub catalogue_verbs: CatalogueVerbs,
    pub member_verbs: MemberVerbs,
    pub webhook_verbs: WebhookVerbs,
    pub bucket_verbs: BucketVerbs,
    pub region_verbs: RegionVerbs,
    pub forwarder: Arc<Forwarder>,
    pub tasks: TaskTracker,
}

#[async_trait]
impl Control for ControlPlane {
    async fn perform(
        &self,
        caller: &Caller,
        request_id: &RequestId,
        verb: Verb,
    ) -> Result<VerbAnswer, VerbError> {
        let span = info_span!(target: SPANS, "verb", "otel.name" = verb.name());
        in_time(async {
            match verb {
                Verb::Sandbox(verb) => self.route(caller, request_id, verb).await,
                Verb::Catalogue(verb) => self.catalogue_verbs.perform(caller, verb).await,
                Verb::Cluster(verb) => self.cluster_verbs.perform(caller, verb).await,
                Verb::Member(verb) => self.member_verbs.perform(caller, verb).await,
                Verb::Webhook(verb) => self.webhooks(caller, request_id, verb).await,
            }
        })
        .instrument(span)
        .await
    }
}

async fn in_time(
    answer: impl Future<Output = Result<VerbAnswer, VerbError>>,
) -> Result<VerbAnswer, VerbError> {
    let deadline = Duration::from_millis(VERB_DEADLINE_MS);
    let late = |_| Err(VerbError::TimedOut(format!("no answer within {} s", deadline.as_secs())));
    tokio::time::timeout(deadline, answer).await.unwrap_or_else(late)
}

impl ControlPlane {
    /// Carries out a verb that a node of another region has forwarded. Never forwards it again.
    pub async fn perform_forwarded(
        &self,
        caller: &Caller,
        verb: SandboxVerb,
    ) -> Result<VerbAnswer, VerbError> {
        in_time(self.region_verbs.perform(caller, verb)).await
    }

    /// Sends a verb to the region that has the sandbox.
    pub(crate) async fn route(
        &self,
        caller: &Caller,
        request_id: &RequestId,
        verb: SandboxVerb,
    ) -> Result<VerbAnswer, VerbError> {
        let runs_more = matches!(
            verb,
            SandboxVerb::Create(_)
                | SandboxVerb::Start(_)
                | SandboxVerb::Fork(_)
                | SandboxVerb::Recover(_)
                | SandboxVerb::CreateVolume(_)
        );
        if runs_more {
            not_suspended(&self.cluster, caller)?;
        }
        let sandbox = match &verb {
            SandboxVerb::Create(ask::Create(create)) => {
                // Before a node elsewhere is asked, which may be of an earlier release.
                isolation_of(&self.cluster, caller, create)?;
                let create = Box::pin(self.with_buckets(caller, create.clone())).await?;
                let region = self.region_of(caller, request_id, &create).await?;
                let create = ask::Create(create).into();
                return Box::pin(self.perform_naming(&region, caller, request_id, create)).await;
            }
            SandboxVerb::Fork(ask::Fork { sandbox, name: Some(_), .. }) => {
                let region = match sandbox {
                    SandboxReference::Id(id) => {
                        self.region_by_ordinal(id.region()).ok_or_else(|| not_found(id))?
                    }
                    SandboxReference::Name(_) => {
                        let get = ask::Get { sandbox: sandbox.clone() }.into();
                        ask::Get::read(Box::pin(self.perform_by_name(caller, request_id, get)).await?)?.region
                    }
                };
                return Box::pin(self.perform_naming(&region, caller, request_id, verb)).await;
            }
            SandboxVerb::List(ask::List(list)) => {
                return self.list(caller, request_id, list.clone()).await.map(ask::List::reply);
            }
            SandboxVerb::ListVolumes(ask::ListVolumes {}) => {
                return Box::pin(self.list_any_volumes(caller, request_id))
                    .await
                    .map(ask::ListVolumes::reply);
            }
            SandboxVerb::FindVolume(ask::FindVolume { volume }) => {
                let found = Box::pin(self.find_volume(caller, request_id, volume)).await;
                return found.map(ask::FindVolume::reply);
            }
            SandboxVerb::CreateBucket(ask::CreateBucket(wish)) => {
                let made = Box::pin(self.create_bucket(caller, request_id, wish.clone())).await;
                return made.map(ask::CreateBucket::reply);
            }
            SandboxVerb::DeleteVolume(ask::DeleteVolume { volume }) => {
                let deleted = Box::pin(self.delete_any_volume(caller, request_id, volume)).await;
                return deleted.map(ask::DeleteVolume::reply);
            }
            SandboxVerb::CreateVolume(ask::CreateVolume { name, .. }) => {
                self.bucket_verbs.not_taken(caller, name)?;
                let region = default_region(&self.cluster, &self.home, caller);
                return self.perform_in(&region, caller, request_id, verb).await;
            }
            SandboxVerb::Audit(ask::Audit(query)) => {
                return self.audit(caller, request_id, query).await.map(ask::Audit::reply);
            }
            SandboxVerb::VolumesOfRegion(_)
            | SandboxVerb::UsersOfBucket(_)
            | SandboxVerb::UsageOfRegion(_)
            | SandboxVerb::UseBySandboxInRegion(_)
            | SandboxVerb::AuditOfNode(_)
            | SandboxVerb::WatchInRegion(_)
            | SandboxVerb::MessagesOfRegion(_)
            | SandboxVerb::ResendInRegion(_) => {
                return self.region_verbs.perform(caller, verb).await;
            }
            SandboxVerb::Usage(ask::Usage { organization_id }) => {
                return self.usage(caller, request_id, *organization_id).await.map(ask::Usage::reply);
            }
            SandboxVerb::UseOfSandbox(wanted) => {
                return self.use_of_sandbox(caller, request_id, wanted.clone()).await;
            }
            SandboxVerb::UseBySandbox(wanted) => {
                let used = self.use_by_sandbox(caller, request_id, wanted.clone()).await;
                return used.map(ask::UseBySandbox::reply);
            }
            SandboxVerb::SetQuota(set) => {
                return self.set_quota(caller, request_id, set.clone()).await.map(ask::SetQuota::reply);
            }
            SandboxVerb::ValidateSsh(ask::ValidateSsh { token }) => {
                let region =
                    token.parse::<SshToken>().ok().and_then(|token| self.region_by_ordinal(token.region()));
                return match region {
                    Some(region) => self.perform_in(&region, caller, request_id, verb).await,
                    None => Ok(ask::ValidateSsh::reply(SshValidity { sandbox_id: None })),
                };
            }
            // Sent only by nodes, and always about the receiver's region.
            SandboxVerb::Order(_) | SandboxVerb::Listed(_) | SandboxVerb::KeptOrder(_) => {
                return self.region_verbs.perform(caller, verb).await;
            }
            SandboxVerb::Get(ask::Get { sandbox })
            | SandboxVerb::Start(ask::Start { sandbox })
            | SandboxVerb::Stop(ask::Stop { sandbox, .. })
            | SandboxVerb::Delete(ask::Delete { sandbox })
            | SandboxVerb::Pause(ask::Pause { sandbox })
            | SandboxVerb::SetEgress(ask::SetEgress { sandbox, .. })
            | SandboxVerb::SetSecrets(ask::SetSecrets { sandbox, .. })
            | SandboxVerb::SetLabels(ask::SetLabels { sandbox, .. })
            | SandboxVerb::SetPublic(ask::SetPublic { sandbox, .. })
            | SandboxVerb::SetPublicPort(ask::SetPublicPort { sandbox, .. })
            | SandboxVerb::GrantAccess(ask::GrantAccess { sandbox, .. })
            | SandboxVerb::SetIntervals(ask::SetIntervals { sandbox, .. })
            | SandboxVerb::PreviewToken(ask::PreviewToken { sandbox, .. })
            | SandboxVerb::SignPreview(ask::SignPreview { sandbox, .. })
            | SandboxVerb::ExpirePreview(ask::ExpirePreview { sandbox, .. })
            | SandboxVerb::ExpirePreviews(ask::ExpirePreviews { sandbox })
            | SandboxVerb::EntrypointLogs(ask::EntrypointLogs { sandbox })
            | SandboxVerb::SigningKey(ask::SigningKey { sandbox })
            | SandboxVerb::RotateSigningKey(ask::RotateSigningKey { sandbox })
            | SandboxVerb::IssueSsh(ask::IssueSsh { sandbox, .. })
            | SandboxVerb::RevokeSsh(ask::RevokeSsh { sandbox, .. })
            | SandboxVerb::Snapshot(ask::Snapshot { sandbox, .. })
            | SandboxVerb::Fork(ask::Fork { sandbox, .. })
            | SandboxVerb::Forks(ask::Forks { sandbox })
            | SandboxVerb::Ancestors(ask::Ancestors { sandbox })
            | SandboxVerb::Save(ask::Save { sandbox })
            | SandboxVerb::Archive(ask::Archive { sandbox })
            | SandboxVerb::Resize(ask::Resize { sandbox, .. })
            | SandboxVerb::Recover(ask::Recover { sandbox, .. })
            | SandboxVerb::SetTtl(ask::SetTtl { sandbox, .. })
            | SandboxVerb::Metrics(ask::Metrics { sandbox })
            | SandboxVerb::Volume(ask::Volume { volume: sandbox })
            | SandboxVerb::Touch(ask::Touch { sandbox }) => sandbox.clone(),
        };
        match sandbox {
            SandboxReference::Id(id) => {
                let region = self.region_by_ordinal(id.region()).ok_or_else(|| not_found(&id))?;
                self.perform_in(&region, caller, request_id, verb).await
            }
            SandboxReference::Name(_) => self.perform_by_name(caller, request_id, verb).await,
        }
    }

    pub(crate) async fn perform_in(
        &self,
        region: &RegionName,
        caller: &Caller,
        request_id: &RequestId,
        verb: SandboxVerb,
    ) -> Result<VerbAnswer, VerbError> {
        if *region == self.home {
            self.region_verbs.perform(caller, verb).await
        } else {
            self.forwarder.forward(region, caller, request_id, verb).await
        }
    }

    /// A name does not contain its region, so this region is asked first, then all others at once.
    pub(crate) async fn perform_by_name(
        &self,
        caller: &Caller,
        request_id: &RequestId,
        verb: SandboxVerb,
    ) -> Result<VerbAnswer, VerbError> {
        let not_here = match self.region_verbs.perform(caller, verb.clone()).await {
            Err(error @ VerbError::NotFound(_)) => error,
            answer => return answer,
        };
        let others = self.other_regions();
        let asked =
            others.iter().map(|region| self.forwarder.forward(region, caller, request_id, verb.clone()));
        let mut unreachable = None;
        for answer in join_all(asked).await {
            match answer {
                Err(VerbError::NotFound(_)) => {}
                Err(error @ VerbError::Unavailable { .. }) => unreachable = Some(error),
                answer => return answer,
            }
        }
        // Report "not found" only if every region has answered.
        Err(unreachable.unwrap_or(not_here))
    }

    pub(crate) fn other_regions(&self) -> Vec<RegionName> {
        self.cluster
            .read(|state| state.regions.keys().filter(|region| **region != self.home).cloned().collect())
    }

    pub(crate) fn region_by_ordinal(&self, ordinal: RegionOrdinal) -> Option<RegionName> {
        self.cluster.read(|state| state.region_by_ordinal(ordinal).map(|(name, _)| name.clone()))
    }
}

pub fn not_found(reference: &dyn std::fmt::Display) -> VerbError {
    VerbError::NotFound(format!("Sandbox {reference} not found"))
}
