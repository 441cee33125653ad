//! Links the daemon statically in builds that do not set `-C target-feature=+crt-static`.
//!
//! The daemon runs in arbitrary images, so it cannot depend on their libraries. Cargo can pass `+crt-static` only
//! to every crate of a build, and would compile the dependencies that the daemon shares with the node a second
//! time. The flag only changes the final link, which this script reproduces for the one binary.

use std::path::PathBuf;
use std::{env, fs, io};

/// The libraries that the standard library links dynamically.
const SYSTEM_LIBRARIES: [&str; 7] = ["gcc_s", "util", "rt", "pthread", "m", "dl", "c"];
/// The archives that rustc links instead under `+crt-static`.
const STATIC_ARCHIVES: &str = "GROUP(-l:libgcc_eh.a -l:libgcc.a -l:libutil.a -l:librt.a -l:libpthread.a \
                               -l:libm.a -l:libdl.a -l:libc.a)";

fn main() -> io::Result<()> {
    println!("cargo::rerun-if-changed=build.rs");
    let features = env::var("CARGO_CFG_TARGET_FEATURE").unwrap_or_default();
    if features.split(',').any(|feature| feature == "crt-static") {
        return Ok(());
    }
    // The linker searches this directory first, and finds a linker script in place of each shared library.
    let scripts = PathBuf::from(env::var_os("OUT_DIR").expect("cargo sets it"));
    for library in SYSTEM_LIBRARIES {
        fs::write(scripts.join(format!("lib{library}.so")), STATIC_ARCHIVES)?;
    }
    println!("cargo::rustc-link-arg-bins=-L{}", scripts.display());
    println!("cargo::rustc-link-arg-bins=-static-pie");
    Ok(())
}
