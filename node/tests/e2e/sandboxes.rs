//! Tests a sandbox's lifecycle, limits and isolation, and the programs that run in it.

pub mod auto_stop;
pub mod commands;
pub mod default_isolation;
pub mod docker_inside;
pub mod isolation;
pub mod moves;
pub mod ordinary_tasks;
pub mod queue;
pub mod remote_failover;
pub mod resources;
pub mod resumed_memory;
pub mod services;
pub mod settings;
pub mod termination;
pub mod toolbox;
pub mod unresponsive;
pub mod vm;
pub mod warm_pools;
