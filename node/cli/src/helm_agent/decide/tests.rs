use std::collections::BTreeMap;

use serde_json::json;

use super::Action::*;
use super::*;
use crate::args::HelmAgentTask;
use crate::helm_agent::observed::{Credentials, LocalFiles, SharedState};

const MACHINES: [&str; 3] = ["m1", "m2", "m3"];
const IDS: [NodeId; 3] = [NodeId(1), NodeId(2), NodeId(3)];

/// A difference from a scenario's initial state.
type Change = fn(&mut Observed);

const DRAINING: Change = |it| it.is_draining = true;
const LEAVING: Change = |it| set(it, "machine.m1", "leaving");
const REMOVED: Change = |it| cluster(it).nodes.retain(|node| node.name != "m1");
const DOWN: Change = |it| cluster(it).nodes[0].health = NodeHealth::Down;
const NEW_HEALTH: Change =
    |it| cluster(it).nodes[0].health = serde_json::from_value(json!("rebooting")).unwrap();
const NO_QUORUM: Change = |it| it.cluster = Err("no leader is known".into());
const TRIED: Change = |it| it.local.has_tried_to_join = true;
const ERASED: Change = |it| it.local = LocalFiles::default();

fn args(machine: &str) -> HelmAgentArgs {
    HelmAgentArgs {
        task: HelmAgentTask::Run,
        machine: machine.into(),
        release: "atoll".into(),
        namespace: "default".into(),
        region: "eu".into(),
        base_port: 9100,
        min_nodes: 2,
        founder: String::new(),
        peer: String::new(),
    }
}

fn pods(machines: &[&str]) -> Vec<Pod> {
    machines.iter().map(|&name| Pod { machine: name.into(), address: name.into(), is_ready: true }).collect()
}

/// Three machines that have reported empty disks.
fn new_release() -> Observed {
    let data = MACHINES.map(|name| (format!("machine.{name}"), "empty".to_owned())).into();
    Observed {
        state: SharedState { data, ..SharedState::default() },
        pods: Pods { nodes: pods(&MACHINES), agents: pods(&MACHINES) },
        secret: Credentials::default(),
        is_draining: false,
        local: LocalFiles::default(),
        expected_nodes: 3,
        cluster: Err("no node is ready".into()),
    }
}

/// Three voters, as reported by m2.
fn healthy() -> Observed {
    let nodes = IDS.map(|id| {
        json!({ "id": id, "name": format!("m{}", id.0), "region": "eu", "health": "ready", "version": 1,
            "sandboxes": 0, "http": "", "ssh": "", "mesh": "", "self": id.0 == 2 })
    });
    let groups = ["cluster", "region/eu"]
        .map(|name| json!({ "name": name, "leader": IDS[1], "term": 1, "voters": IDS, "learners": [] }));
    let status = json!({ "clusterId": "ad5eede5-b5c1-46e7-9c04-c8206ff6af96", "nodes": nodes, "groups": groups,
        "version": 1, "held": false, "caAwaits": [], "defaultIsolation": "shared-kernel" });
    let secret = Credentials { api_key: Some("key".into()), ca_pem: Some("ca".into()) };
    let local = LocalFiles { has_node: true, credentials: secret.clone(), ..LocalFiles::default() };
    let mut observed =
        Observed { secret, local, cluster: Ok(serde_json::from_value(status).unwrap()), ..new_release() };
    observed.state.data.values_mut().for_each(|state| *state = "member".into());
    set(&mut observed, INITIALIZED, "true");
    observed
}

fn set(observed: &mut Observed, key: &str, value: &str) {
    observed.state.data.insert(key.into(), value.into());
}

fn cluster(observed: &mut Observed) -> &mut Cluster {
    observed.cluster.as_mut().unwrap()
}

fn changed(mut observed: Observed, changes: &[Change]) -> Observed {
    for change in changes {
        change(&mut observed);
    }
    observed
}

fn when_new(changes: &[Change]) -> Plan {
    reconcile(&args("m1"), &changed(new_release(), changes))
}

fn when_member(changes: &[Change]) -> Plan {
    reconcile(&args("m1"), &changed(healthy(), changes))
}

fn when_evicted(changes: &[Change]) -> Plan {
    drain(&args("m1"), &changed(healthy(), changes))
}

fn lost(number: u64) -> Action {
    RemoveLost { id: NodeId(number), name: format!("m{number}") }
}

#[track_caller]
fn assert_waits(plan: Plan, text: &str) {
    let has_reason = matches!(&plan.outcome, Outcome::Wait(reason) if reason.contains(text));
    assert!(has_reason && plan.actions.is_empty(), "{plan:?}");
}

#[test]
fn a_cluster_is_created_only_if_none_can_exist() {
    assert_eq!(when_new(&[]), repeat(vec![ClaimBootstrap, Init]));
    assert_waits(when_new(&[|it| set(it, INITIALIZED, "true")]), "waiting for the cluster: no node is ready");
    assert_waits(when_new(&[|it| it.secret.api_key = Some("key".into())]), "waiting for the cluster");
    assert_waits(when_new(&[|it| set(it, "machine.m3", "")]), "empty disk: m3");
    assert_waits(when_new(&[|it| it.expected_nodes = 4]), "to be scheduled");
    assert_waits(when_new(&[|it| it.expected_nodes = 0]), "to be scheduled");
    assert_waits(when_new(&[|it| it.local.instruction = Some("init".into())]), "pod to init");
    assert_waits(when_new(&[DRAINING]), "uncordoned");
    let with_peer = HelmAgentArgs { peer: "other:9103".into(), ..args("m1") };
    assert_waits(reconcile(&with_peer, &new_release()), "waiting for the cluster");
    let with_founder = HelmAgentArgs { founder: "m2".into(), ..args("m1") };
    assert_waits(reconcile(&with_founder, &new_release()), "waiting for m2");
}

#[test]
fn a_claim_survives_its_agent_but_not_its_machine() {
    let claimed: Change = |it| set(it, BOOTSTRAP, "m1 a");
    assert_eq!(when_new(&[claimed, |it| it.local.claim = Some("m1 a".into())]), repeat(vec![Init]));
    assert_waits(when_new(&[claimed, |it| it.local.claim = Some("m1 b".into())]), "waiting for m1 to create");
    assert_waits(when_new(&[claimed]), "waiting for m1 to create");
}

#[test]
fn competing_founders_create_one_cluster_in_every_interleaving() {
    const TURNS: u32 = 7;
    for schedule in 0..3_usize.pow(TURNS) {
        let mut data = new_release().state.data;
        let (mut claims, mut founders) = (BTreeMap::<&str, String>::new(), BTreeSet::new());
        let mut pending = BTreeMap::<&str, Observed>::new();
        for turn in 0..TURNS {
            // An agent observes in one turn, and acts on that state in its next turn.
            let machine = MACHINES[schedule / 3_usize.pow(turn) % 3];
            let Some(observed) = pending.remove(machine) else {
                let mut observed = new_release();
                observed.state.data.clone_from(&data);
                observed.local.claim = claims.get(machine).cloned();
                pending.insert(machine, observed);
                continue;
            };
            for action in reconcile(&args(machine), &observed).actions {
                if action == Init {
                    founders.insert(machine);
                    continue;
                }
                assert_eq!(action, ClaimBootstrap);
                claims.insert(machine, format!("{machine} {turn}"));
                if observed.state.data != data {
                    break;
                }
                data.insert(BOOTSTRAP.into(), claims[machine].clone());
            }
        }
        assert_eq!(founders.len(), 1, "schedule {schedule}");
    }
}

#[test]
fn an_empty_disk_replaces_its_previous_node_only_once_that_is_down() {
    let recorded: Change = |it| set(it, "machine.m1", "empty");
    assert_eq!(when_member(&[ERASED, LEAVING]), repeat(vec![Record(MachineState::Empty)]));
    assert_eq!(when_member(&[ERASED, recorded, DOWN]), repeat(vec![Join]));
    assert_eq!(when_member(&[ERASED, recorded, TRIED, REMOVED]), repeat(vec![Join]));
    assert_eq!(when_member(&[ERASED, recorded, TRIED, DOWN]), repeat(vec![lost(1), Join]));
    assert_waits(when_member(&[ERASED, recorded, TRIED]), "reported as down");
    let elsewhere: Change = |it| cluster(it).nodes[0].region = "us".into();
    assert_eq!(when_member(&[ERASED, recorded, TRIED, DOWN, elsewhere]), repeat(vec![Join]));
}

#[test]
fn a_founder_records_the_cluster_before_it_drops_its_claim() {
    let plan = when_new(&[|it| {
        it.local =
            LocalFiles { claim: Some("m1 a".into()), instruction: Some("init".into()), ..healthy().local };
    }]);
    let (member, publish) = (Record(MachineState::Member), PublishCredentials("m1".into()));
    assert_eq!(plan.actions, [RecordInitialized, FinishSetup, CancelInstruction, member, publish]);
    assert_ne!(plan.outcome, Outcome::Done);
}

#[test]
fn a_rotated_ca_is_published_through_a_ready_node() {
    let rotated: Change = |it| it.local.credentials.ca_pem = Some("new".into());
    assert_eq!(when_member(&[rotated]), done(vec![PublishCredentials("m1".into())]));
    assert_eq!(when_member(&[rotated, |it| it.pods.nodes[0].is_ready = false]), done(vec![]));
}

#[test]
fn an_agent_is_ready_while_its_node_is_up_and_no_group_needs_its_vote() {
    let learner: Change = |it| {
        let group = &mut cluster(it).groups[1];
        group.learners.push(group.voters.remove(0));
    };
    assert_eq!(when_member(&[]), done(vec![]));
    assert_eq!(when_member(&[|it| cluster(it).nodes[0].health = NodeHealth::Cordoned]), done(vec![]));
    assert_waits(when_member(&[DOWN]), "the node is down");
    assert_waits(when_member(&[NEW_HEALTH]), "the node is unknown");
    assert_waits(when_member(&[learner]), "become a voter");
    assert_eq!(when_member(&[learner, |it| cluster(it).groups[1].voters.push(NodeId(4))]), done(vec![]));
    assert_eq!(when_member(&[learner, |it| cluster(it).groups[1].voters.truncate(1)]), done(vec![]));
}

#[test]
fn a_drain_removes_one_node_at_a_time_from_a_healthy_region() {
    assert_eq!(when_evicted(&[NO_QUORUM]), done(vec![]));
    assert_eq!(when_evicted(&[DRAINING, ERASED]), done(vec![]));
    assert_eq!(when_evicted(&[DRAINING]), repeat(vec![ClaimLeave, Leave(IDS[0])]));
    assert_eq!(when_evicted(&[DRAINING, DOWN]), repeat(vec![ClaimLeave, lost(1)]));
    assert_waits(when_evicted(&[DRAINING, |it| set(it, "machine.m2", "leaving")]), "waiting for m2 to leave");
    assert_eq!(when_evicted(&[DRAINING, |it| set(it, "machine.gone", "leaving")]), when_evicted(&[DRAINING]));
    assert_waits(when_evicted(&[DRAINING, |it| cluster(it).nodes[2].region = "us".into()]), "2 other nodes");
    let one_down = changed(healthy(), &[DRAINING, DOWN]);
    assert_waits(drain(&args("m2"), &one_down), "waiting for 2 other nodes to be ready");
    assert_waits(drain(&HelmAgentArgs { min_nodes: 1, ..args("m2") }, &one_down), "nodes that are down");
}

#[test]
fn an_interrupted_drain_is_resumed_finished_or_cancelled() {
    assert_eq!(when_evicted(&[LEAVING, DRAINING]), repeat(vec![Leave(IDS[0])]));
    assert_eq!(when_evicted(&[LEAVING, DRAINING, REMOVED]), done(vec![Erase]));
    assert_eq!(when_evicted(&[LEAVING]), done(vec![]));
    assert_waits(when_member(&[LEAVING, DRAINING]), "interrupted");
    assert_eq!(when_member(&[LEAVING]), repeat(vec![Uncordon(IDS[0]), Record(MachineState::Member)]));
    let erasing: Change = |it| it.local.instruction = Some(RESET.into());
    assert_eq!(when_member(&[LEAVING, REMOVED, erasing]), repeat(vec![Erase]));
}

#[test]
fn a_disk_is_erased_only_after_its_own_leave_is_confirmed() {
    let all = [DOWN, TRIED, DRAINING, LEAVING, REMOVED, NO_QUORUM];
    for mask in 0..64_u32 {
        let is_on = |index: usize| mask & (1 << index) != 0;
        let changes: Vec<Change> =
            (0..all.len()).filter(|index| is_on(*index)).map(|index| all[index]).collect();
        let [draining, leaving, removed, no_quorum] = [2, 3, 4, 5].map(is_on);
        let has_left = leaving && removed && !no_quorum;
        assert_eq!(when_member(&changes).actions.contains(&Erase), has_left, "{mask:b}");
        assert_eq!(when_evicted(&changes).actions.contains(&Erase), has_left && draining, "{mask:b}");
    }
}

#[test]
fn deleted_machines_are_removed_when_down_and_forgotten_afterwards() {
    let machines = Machines { deleted: ["m1".to_owned()].into(), agent_replicas: 3, ..Machines::default() };
    let actions = |change: Change| coordinate(&args("m2"), &changed(healthy(), &[change]), &machines);
    assert!(actions(|_| {}).is_empty());
    assert!(actions(NO_QUORUM).is_empty());
    assert_eq!(actions(DOWN), [lost(1)]);
    assert_eq!(actions(NEW_HEALTH), []);
    assert_eq!(actions(REMOVED), [Forget("m1".into())]);

    let mut observed = healthy();
    observed.pods.nodes = pods(&["m2"]);
    observed.state.data.remove("machine.m3");
    assert_eq!(machines_without_pods(&observed), ["m1"]);
}

#[test]
fn a_drained_machine_keeps_its_replica_until_it_has_a_replacement() {
    let names = ["m1", "m2", "m3", "m4"];
    for (nodes, agents, expected) in [(0, 0..0, 1), (3, 1..3, 3), (4, 0..4, 4), (4, 1..4, 3)] {
        let observed = Observed {
            pods: Pods { nodes: pods(&names[..nodes]), agents: pods(&names[agents]) },
            ..healthy()
        };
        let machines = Machines { draining: ["m1".to_owned()].into(), ..Machines::default() };
        assert_eq!(coordinate(&args("m2"), &observed, &machines), [ScaleAgents(expected)]);
    }
}

#[test]
fn the_first_ready_agent_coordinates_or_else_every_agent() {
    let mut observed = healthy();
    observed.pods.agents[0].is_ready = false;
    assert_eq!(MACHINES.map(|name| is_coordinator(&args(name), &observed)), [false, true, false]);
    observed.pods.agents.truncate(1);
    assert_eq!(MACHINES.map(|name| is_coordinator(&args(name), &observed)), [true; 3]);
}

#[test]
fn the_status_comes_from_another_member_that_knows_its_leaders() {
    let observed = healthy();
    let order: Vec<&str> =
        peers(&args("m2"), &observed.pods).into_iter().map(|pod| pod.machine.as_str()).collect();
    assert_eq!(order, ["m3", "m1", "m2"]);

    let is_used = |change: Change| is_current(cluster(&mut changed(healthy(), &[change])));
    assert!(is_used(|_| {}));
    assert!(!is_used(|it| cluster(it).groups[0].leader = None));
    assert!(!is_used(|it| cluster(it).groups[1].voters.truncate(1)));
    assert!(!is_used(|it| cluster(it).nodes.truncate(1)));
}
