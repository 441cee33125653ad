//! Background clients that continuously read and write through the live nodes, and keep going when requests
//! fail.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result};
use atoll_wait::poll_until;
use rand::Rng;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use crate::world::{Sandbox, World};

const WRITERS: usize = 3;
const READERS: usize = 2;
/// Number of sandboxes created before the clients start.
const INITIAL_SANDBOXES: usize = 2;
/// The churn client deletes its oldest sandbox once it has this many.
const MAX_CHURN_SANDBOXES: usize = 2;
const THINK_MS_MAX: u64 = 30;
const CHURN_THINK_MS_MAX: u64 = 1_500;

pub struct Load {
    world: Arc<World>,
    /// The initial sandboxes, which the clients never delete.
    pub initial: Vec<Sandbox>,
    stop: CancellationToken,
    clients: JoinSet<Result<()>>,
}

impl Load {
    /// Creates the initial sandboxes and returns once the clients are making progress.
    pub async fn start(world: &Arc<World>) -> Result<Load> {
        let mut creates = JoinSet::new();
        for node in world.nodes().into_iter().cycle().take(INITIAL_SANDBOXES) {
            let world = Arc::clone(world);
            creates.spawn(async move { world.create_started(node).await });
        }
        let mut initial = Vec::new();
        while let Some(created) = creates.join_next().await {
            initial.push(created?.context("create the initial sandboxes")?);
        }
        let (stop, mut clients) = (CancellationToken::new(), JoinSet::new());
        for client in 0..WRITERS + READERS + 1 {
            let (world, stop, random) = (Arc::clone(world), stop.clone(), world.client_random());
            match client {
                0..WRITERS => clients.spawn(write(world, stop, random)),
                WRITERS => clients.spawn(churn(world, stop, random)),
                _ => clients.spawn(read(world, stop, random)),
            };
        }
        let load = Load { world: Arc::clone(world), initial, stop, clients };
        load.wait_for_writes(30, Duration::ZERO).await?;
        Ok(load)
    }

    /// Waits until `count` writes that started after `after` are acknowledged. Returns the time of the last
    /// acknowledgement.
    pub async fn wait_for_writes(&self, count: usize, after: Duration) -> Result<Duration> {
        let description = format!("{count} more writes are acknowledged");
        poll_until(Duration::from_secs(20), &description, || async {
            self.world.history.acknowledged_after(after, count)
        })
        .await
    }

    pub async fn finish(mut self) -> Result<()> {
        self.stop.cancel();
        while let Some(result) = self.clients.join_next().await {
            result??;
        }
        Ok(())
    }
}

async fn write(world: Arc<World>, stop: CancellationToken, mut random: StdRng) -> Result<()> {
    while let Some(node) = next_node(&world, &stop, &mut random, THINK_MS_MAX).await {
        if let Some(name) = world.names().choose(&mut random) {
            world.label(node, name).await;
        }
    }
    Ok(())
}

async fn read(world: Arc<World>, stop: CancellationToken, mut random: StdRng) -> Result<()> {
    while let Some(node) = next_node(&world, &stop, &mut random, THINK_MS_MAX).await {
        if let Some(name) = world.names().choose(&mut random) {
            world.read(node, name).await?;
        }
    }
    Ok(())
}

async fn churn(world: Arc<World>, stop: CancellationToken, mut random: StdRng) -> Result<()> {
    let mut created = VecDeque::<String>::new();
    while let Some(node) = next_node(&world, &stop, &mut random, CHURN_THINK_MS_MAX).await {
        if created.len() >= MAX_CHURN_SANDBOXES
            && let Some(oldest) = created.pop_front()
        {
            world.delete(node, &oldest).await;
        }
        created.extend(world.create(node).await?.map(|sandbox| sandbox.name));
    }
    Ok(())
}

/// Sleeps for a random think time, then picks a node. Returns `None` once the load is stopped.
async fn next_node(
    world: &World,
    stop: &CancellationToken,
    random: &mut StdRng,
    think_ms_max: u64,
) -> Option<usize> {
    let think = Duration::from_millis(random.random_range(0..=think_ms_max));
    tokio::select! {
        () = stop.cancelled() => None,
        () = tokio::time::sleep(think) => world.live().choose(random).copied().or(Some(0)),
    }
}
