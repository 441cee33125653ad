//! Tests the embedded runtime's networking in isolated network namespaces. Requires root.

mod allowlists;
mod bandwidth;
mod dns;
mod domains;
mod firewalls;
mod flush;
mod interception;
mod isolation;
mod links;
mod namespace;
mod policies;
mod reloads;
mod veth;
mod world;
