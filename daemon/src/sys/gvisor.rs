//! Detects gVisor, which lacks some features of Linux.

use std::sync::LazyLock;

/// The fixed build date that gVisor reports.
const KERNEL_VERSION: &std::ffi::CStr = c"#1 SMP Sun Jan 10 15:06:54 PST 2016";

pub fn is_gvisor() -> bool {
    static IS_GVISOR: LazyLock<bool> = LazyLock::new(|| {
        let kernel = rustix::system::uname();
        kernel.release().to_bytes().ends_with(b"gvisor") || kernel.version() == KERNEL_VERSION
    });
    *IS_GVISOR
}
