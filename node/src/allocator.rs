//! Configures jemalloc as the global allocator, tuned to release freed memory promptly.
#![allow(unsafe_code)]

use std::ffi::CStr;
use std::{io, ptr};

use tracing::warn;

/// glibc's allocator accounts for a seventh of the time of a preview request, and retains more memory after a
/// burst.
#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

/// Purges dirty pages after one second instead of ten, shrinks the thread caches, and uses one arena per core
/// instead of four. Transparent huge pages, which Debian enables, would multiply an idle node's resident heap.
#[unsafe(export_name = "_rjem_malloc_conf")]
static SETTINGS: &u8 =
    &c"dirty_decay_ms:1000,tcache_max:8192,tcache_nslots_small_max:64,narenas_ratio:1,thp:never"
        .to_bytes_with_nul()[0];

/// Starts jemalloc's background thread, which releases freed memory. Without it, threads only purge while
/// allocating and retain the memory from their last burst.
///
/// Do not call this in a process that will still change its user or fork, since both require a single thread.
pub fn enable_background_purge() {
    // SAFETY: the value types match the jemalloc manual.
    let started =
        unsafe { set(c"max_background_threads", 1_usize).and_then(|()| set(c"background_thread", true)) };
    if let Err(error) = started {
        warn!(%error, "cannot start jemalloc's background thread; freed memory will be released late");
    }
}

/// # Safety
///
/// `T` must be the type of the jemalloc setting `name`.
unsafe fn set<T: Copy>(name: &CStr, mut value: T) -> io::Result<()> {
    let (name, value) = (name.as_ptr(), (&raw mut value).cast());
    // SAFETY: both pointers are valid for the call, and the old value is not requested.
    match unsafe { tikv_jemalloc_sys::mallctl(name, ptr::null_mut(), ptr::null_mut(), value, size_of::<T>()) }
    {
        0 => Ok(()),
        errno => Err(io::Error::from_raw_os_error(errno)),
    }
}
