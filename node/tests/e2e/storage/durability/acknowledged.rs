//! A failover keeps every write that a reply has acknowledged. `ATOLL_SEED` selects other faults and moments, and
//! `ATOLL_FAILOVERS` sets the length of the long test.

mod clients;

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use atoll_testkit::dev::DevCluster;
use atoll_testkit::network::{Link, Links, isolated};
use atoll_testkit::{fixture, host_sandboxes};
use parking_lot::Mutex;
use rand::rngs::StdRng;
use rand::seq::{IndexedRandom, SliceRandom};
use rand::{Rng, SeedableRng};
use serde_json::{Value, json};

use self::clients::{Client, Target};
use super::cluster::{Cluster, TIMEOUT};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Fault {
    Kill,
    Freeze,
    Cut,
    /// Kills the node with its runner and sandboxes.
    PowerCut,
}

impl Fault {
    const ALL: [Fault; 4] = [Fault::Kill, Fault::Freeze, Fault::Cut, Fault::PowerCut];

    fn inject(self, dev: &DevCluster, links: &Links, node: usize) -> anyhow::Result<()> {
        match self {
            Fault::Kill => dev.kill(node),
            Fault::Freeze => dev.freeze(node),
            Fault::Cut => links.cut(dev, &links_of(node)),
            Fault::PowerCut => {
                dev.kill(node)?;
                dev.kill_runner(node)?;
                host_sandboxes::kill_all(dev, node)
            }
        }
    }

    fn repair(self, dev: &DevCluster, links: &Links, node: usize) -> anyhow::Result<()> {
        match self {
            Fault::Kill => dev.restart(node),
            Fault::Freeze => dev.thaw(node),
            Fault::Cut => links.heal(dev, &links_of(node)),
            Fault::PowerCut => dev.restart_runner(node).and_then(|()| dev.restart(node)),
        }
    }
}

fn links_of(node: usize) -> Vec<Link> {
    (0..3).filter(|other| *other != node).flat_map(|other| [(node, other), (other, node)]).collect()
}

/// A sandbox with a volume, and the numbers that clients have been told are in it.
struct Workload {
    cluster: Cluster,
    id: String,
    rng: StdRng,
    links: Links,
    next_number: AtomicU64,
    acknowledged: Mutex<BTreeMap<u64, Client>>,
}

impl Workload {
    fn start(labels: Value) -> Workload {
        let seed = std::env::var("ATOLL_SEED").map_or(0, |seed| seed.parse().unwrap());
        eprintln!("ATOLL_SEED={seed}");
        let cluster = Cluster::start_on_gvisor(3);
        cluster.post("/api/volumes", json!({ "name": "data" }));
        let volumes = json!([{ "volumeId": "data", "mountPath": "/mnt/data" }]);
        let id = cluster.create(json!({ "public": true, "volumes": volumes, "labels": labels }));
        let (links, next_number, acknowledged) = Default::default();
        Workload { cluster, id, rng: StdRng::seed_from_u64(seed), links, next_number, acknowledged }
    }

    /// Runs one round for each fault and its clients, and returns the first writes that are lost.
    fn run(&mut self, rounds: &[(Fault, Vec<Client>)]) -> Vec<(u64, Client)> {
        for round in rounds.iter().map(Some).chain([None]) {
            let target = Target::start(&self.cluster, self.rng.random_range(0..3), &self.id);
            let found = target.read(&self.cluster);
            let acknowledged = self.acknowledged.lock().clone().into_iter();
            let lost: Vec<_> = acknowledged.filter(|(number, _)| !found.contains(number)).collect();
            let Some((fault, clients)) = round.filter(|_| lost.is_empty()) else { return lost };
            let owner = self.cluster.owner(&self.id).unwrap();
            let index =
                self.cluster.world.cluster.ready.nodes.iter().position(|node| node.name == owner).unwrap();
            let delay = Duration::from_millis(self.rng.random_range(0..500));
            self.write_until_fault(&target, clients, delay, || {
                fault.inject(&self.cluster.world.cluster, &self.links, index).unwrap()
            });
            eprintln!(
                "{fault:?} of {owner} under {clients:?}; {} writes so far",
                self.acknowledged.lock().len()
            );
            self.fail_over(&owner, |workload| {
                fault.repair(&workload.cluster.world.cluster, &workload.links, index).unwrap()
            });
        }
        unreachable!("the last iteration has no round")
    }

    fn write_until_fault(&self, target: &Target, clients: &[Client], delay: Duration, inject: impl FnOnce()) {
        let (is_done, began) = (&AtomicBool::new(false), Instant::now());
        let first = self.next_number.load(Ordering::Relaxed);
        thread::scope(|scope| {
            for client in clients {
                scope.spawn(move || {
                    while !is_done.load(Ordering::Relaxed) && began.elapsed() < TIMEOUT {
                        let number = self.next_number.fetch_add(1, Ordering::Relaxed);
                        if client.write(target, number) {
                            self.acknowledged.lock().insert(number, *client);
                        }
                    }
                });
            }
            self.cluster.world.eventually(TIMEOUT, || {
                let acknowledged = self.acknowledged.lock();
                let count =
                    |client: &Client| acknowledged.range(first..).filter(|(_, by)| *by == client).count();
                let waiting: Vec<_> = clients.iter().filter(|client| count(client) < 2).collect();
                (waiting.is_empty(), waiting)
            });
            thread::sleep(delay);
            inject();
            // A node that is cut off keeps running its sandboxes for a while.
            thread::sleep(Duration::from_secs(1));
            is_done.store(true, Ordering::Relaxed);
        });
    }

    /// Waits until the sandbox has left its node, and then brings that node back.
    fn fail_over(&mut self, owner: &str, repair: impl FnOnce(&Workload)) {
        let node = self.cluster.take(owner);
        let (cluster, id) = (&self.cluster, &self.id);
        cluster
            .world
            .eventually(TIMEOUT, || (cluster.owner(id).as_deref() != Some(owner), cluster.sandbox(id)));
        cluster.wait_for(id, "started");
        repair(self);
        self.cluster.admit(node);
        self.cluster.wait_for_voters();
    }
}

pub fn one_kill() {
    assert_eq!(Workload::start(json!({})).run(&[(Fault::Kill, Client::BASIC.into())]), []);
}

/// The control of the other tests.
pub fn one_kill_without_the_gate() {
    let lost = Workload::start(json!({ "atoll/save-before-reply": "false" }))
        .run(&[(Fault::PowerCut, Client::BASIC.into())]);
    assert!(!lost.is_empty());
}

pub fn many_faults() {
    let count = std::env::var("ATOLL_FAILOVERS").map_or(12, |count| count.parse().unwrap());
    let run = || {
        let mut workload = Workload::start(json!({}));
        let archive = std::fs::read(fixture("ATOLL_POSTGRESQL"))?;
        clients::upload(&workload.cluster.world, 0, &workload.id, "/dev/shm/files.tar", &archive);
        workload.cluster.exec(&workload.id, "sudo tar -xf /dev/shm/files.tar -C / && rm /dev/shm/files.tar");
        workload.cluster.exec(&workload.id, "git init -q repo");
        let mut all = [&Client::BASIC[..], &Client::EXTENDED].concat();
        all.shuffle(&mut workload.rng);
        let mut single = all.iter().copied().cycle();
        // One client's save would hide a missing wait of the others, so most rounds have only one.
        let round = |number: usize| {
            let clients =
                if number.is_multiple_of(4) { all.clone() } else { single.next().into_iter().collect() };
            (*Fault::ALL.choose(&mut workload.rng).unwrap(), clients)
        };
        let rounds: Vec<_> = (0..count).map(round).collect();
        assert_eq!(workload.run(&rounds), []);
        Ok(())
    };
    isolated(run).unwrap();
}
