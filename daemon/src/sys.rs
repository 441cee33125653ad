//! Small interfaces to the operating system: accounts, file descriptors and the process table.

pub mod accounts;
pub mod as_user;
pub mod async_fd;
pub mod clock;
pub mod heap;
pub mod hostname;
pub mod inherited_fd;
pub mod kernel;
pub mod oom_score;
pub mod path_lookup;
pub mod priority;
pub mod process_table;
pub mod resources;
pub mod small_file;
pub mod socket_table;
pub mod ticker;
pub mod user_namespace;
pub mod workers;
