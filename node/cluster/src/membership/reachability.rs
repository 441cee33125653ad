//! Checks, before a node is admitted, that it and the running members reach each other.

use std::time::Duration;

use atoll_api::ids::NodeId;
use atoll_consensus::state::cluster::NodeRecord;
use atoll_mesh::dial::ByteStream;
use atoll_mesh::dial_back::DialBack;
use atoll_mesh::join::{JoinRefusal, JoinRequest, MemberAddress};
use atoll_mesh::link::LinkError;
use atoll_mesh::stream::{StreamHeader, call, read_message, respond};
use futures_util::future::try_join_all;

use super::admission::Admission;

const PROBING_MEMBERS_MAX: usize = 64;
/// Longer than a probe that gets no response.
const PROBE_TIMEOUT: Duration = Duration::from_secs(8);
const REQUEST_BYTES_MAX: usize = 4096;

/// The reason why a probe failed, if it did.
type ProbeFailure = Option<String>;

impl Admission {
    /// Has the members probe the joining node. If that node can probe them in turn, it is refused with their addresses.
    pub(super) async fn check_reachability(
        &self,
        request: &JoinRequest,
        node_id: NodeId,
        node: &NodeRecord,
    ) -> Result<(), JoinRefusal> {
        let Some(dial_back) = request.dial_back else { return Ok(()) };
        let me = self.link.local_node();
        let mut members: Vec<(NodeId, NodeRecord)> =
            self.cluster.read(|state| state.nodes.iter().map(|(id, member)| (*id, member.clone())).collect());
        members.retain(|(id, member)| {
            *id == me || request.probes_members && *id != node_id && !member.is_joining
        });
        members.sort_by_key(|(id, member)| (*id != me, member.region != node.region));
        members.truncate(PROBING_MEMBERS_MAX);

        let mut probes = Vec::new();
        for (member_id, member) in &members {
            probes.push(self.probe_from(*member_id, member, node, dial_back));
        }
        let running = try_join_all(probes).await?;
        if request.probes_members {
            return Err(JoinRefusal::ProbeFirst(running.into_iter().flatten().collect()));
        }
        Ok(())
    }

    /// Returns `None` if the member is down, which must not prevent its replacement from joining.
    async fn probe_from(
        &self,
        member_id: NodeId,
        member: &NodeRecord,
        node: &NodeRecord,
        dial_back: DialBack,
    ) -> Result<Option<MemberAddress>, JoinRefusal> {
        let (name, address) = (member.name.clone(), node.mesh_address_from(&member.region));
        let request = (dial_back, address.clone());
        let probed: Result<ProbeFailure, LinkError> =
            call(self.link.as_ref(), member_id, StreamHeader::DialBack, &request, PROBE_TIMEOUT).await;
        let cause = match probed {
            Ok(None) => {
                return Ok(Some(MemberAddress { name, mesh: member.mesh_address_from(&node.region) }));
            }
            Ok(Some(cause)) => cause,
            Err(error) if member_id == self.link.local_node() => error.to_string(),
            Err(_) => return Ok(None),
        };
        Err(JoinRefusal::Unacceptable(format!(
            "{name} cannot reach this machine at {address} over UDP ({cause}). Open that UDP port, or set a reachable \
             address with --address or advertise.mesh, and one for other regions with --public-address"
        )))
    }
}

/// Probes a joining node for the member that admits it.
pub async fn serve_dial_back(mut stream: ByteStream) -> anyhow::Result<()> {
    let (dial_back, address): (DialBack, String) = read_message(&mut stream, REQUEST_BYTES_MAX).await?;
    let failure: ProbeFailure = dial_back.probe(&address).await.err().map(|error| error.to_string());
    Ok(respond(&mut stream, &failure).await?)
}
