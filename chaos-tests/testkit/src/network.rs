//! Runs a test in a private network namespace, where each direction of a link between nodes can be cut. The
//! host's network and firewall are untouched, and the namespace disappears when the test's processes exit.

use std::io::Write;
use std::panic::resume_unwind;
use std::process::{Command, Stdio};
use std::thread;

use anyhow::{Context, Result, ensure};
use parking_lot::Mutex;
use rustix::mount::{MountPropagationFlags, mount_change};
use rustix::thread::{UnshareFlags, unshare_unsafe};

use crate::dev::DevCluster;

/// Drops UDP packets by source and destination port. A node sends from the port that it listens on.
const TABLE: &str = "table inet chaos {
  set cut { type inet_service . inet_service; }
  chain input { type filter hook input priority -300; udp sport . udp dport @cut drop; }
}";

/// Runs a test, and every process that it spawns, in new network and mount namespaces.
pub fn isolated<T: Send>(run: impl FnOnce() -> Result<T> + Send) -> Result<T> {
    let in_namespaces = || {
        enter_namespaces().context("create a network namespace for the test; this needs root")?;
        run()
    };
    thread::scope(|scope| scope.spawn(in_namespaces).join().unwrap_or_else(|panic| resume_unwind(panic)))
}

#[allow(unsafe_code)]
fn enter_namespaces() -> Result<()> {
    // SAFETY: the file descriptor table stays shared with the other threads.
    unsafe { unshare_unsafe(UnshareFlags::NEWNET | UnshareFlags::NEWNS) }?;
    mount_change("/", MountPropagationFlags::PRIVATE | MountPropagationFlags::REC)?;
    let up = Command::new("ip").args(["link", "set", "lo", "up"]).status().context("run ip")?;
    ensure!(up.success(), "ip link set lo up: {up}");
    nft(TABLE)
}

/// The links that are currently cut. A link that was cut twice must be healed twice.
#[derive(Debug, Default)]
pub struct Links(Mutex<Vec<Link>>);

/// The indices of the source and destination nodes.
pub type Link = (usize, usize);

impl Links {
    pub fn cut(&self, cluster: &DevCluster, links: &[Link]) -> Result<()> {
        self.change(cluster, |cut| cut.extend(links))
    }

    pub fn heal(&self, cluster: &DevCluster, links: &[Link]) -> Result<()> {
        self.change(cluster, |cut| {
            for link in links {
                let index = cut.iter().position(|existing| existing == link).expect("the link was cut");
                cut.swap_remove(index);
            }
        })
    }

    fn change(&self, cluster: &DevCluster, change: impl FnOnce(&mut Vec<Link>)) -> Result<()> {
        let mut cut = self.0.lock();
        change(&mut cut);
        let port = |index: usize| cluster.node(index).mesh.rsplit_once(':').map_or("", |(_, port)| port);
        let mut ports: Vec<String> =
            cut.iter().map(|(from, to)| format!("{} . {}", port(*from), port(*to))).collect();
        ports.sort();
        ports.dedup();
        let mut rules = "flush set inet chaos cut\n".to_owned();
        if !ports.is_empty() {
            rules += &format!("add element inet chaos cut {{ {} }}\n", ports.join(", "));
        }
        nft(&rules)
    }
}

fn nft(rules: &str) -> Result<()> {
    let mut nft = Command::new("nft").args(["-f", "-"]).stdin(Stdio::piped()).spawn().context("run nft")?;
    nft.stdin.take().expect("the stream is piped").write_all(rules.as_bytes())?;
    let status = nft.wait()?;
    ensure!(status.success(), "nft rejected {rules:?}");
    Ok(())
}
