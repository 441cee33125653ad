//! jemalloc as the global allocator, tuned to return freed memory to the host soon.
#![allow(unsafe_code)]

use std::ffi::CStr;
use std::{io, ptr};

use tracing::warn;

/// glibc's takes a seventh of a preview's time, and keeps more of what a burst has needed.
#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

/// Freed memory is kept for a second instead of ten, and each thread keeps only a few small pieces for itself. Each core has one arena instead of
/// four.
#[unsafe(export_name = "_rjem_malloc_conf")]
static SETTINGS: &u8 =
    &c"dirty_decay_ms:1000,tcache_max:8192,tcache_nslots_small_max:64,narenas_ratio:1".to_bytes_with_nul()[0];

/// Starts a thread that returns freed memory. Without it each thread does so only while it allocates, and keeps what its last burst has needed.
/// Not for a process that has yet to change its user, or that copies itself: those must have one thread.
pub fn return_freed() {
    // SAFETY: these are the types that jemalloc's manual gives them.
    let started =
        unsafe { set(c"max_background_threads", 1_usize).and_then(|()| set(c"background_thread", true)) };
    if let Err(error) = started {
        warn!(%error, "freed memory will be returned late");
    }
}

/// # Safety
/// `T` must be the type of jemalloc's setting of that name.
unsafe fn set<T: Copy>(name: &CStr, mut value: T) -> io::Result<()> {
    let (name, value) = (name.as_ptr(), (&raw mut value).cast());
    // SAFETY: both pointers are valid for the call, and no old value is asked for.
    match unsafe { tikv_jemalloc_sys::mallctl(name, ptr::null_mut(), ptr::null_mut(), value, size_of::<T>()) }
    {
        0 => Ok(()),
        number => Err(io::Error::from_raw_os_error(number)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn jemalloc_has_read_its_settings() {
        let (mut decay_ms, mut size) = (0_isize, size_of::<isize>());
        let (name, old) = (c"opt.dirty_decay_ms".as_ptr(), (&raw mut decay_ms).cast());

        // SAFETY: it is an `ssize_t`, and is only read.
        let error = unsafe { tikv_jemalloc_sys::mallctl(name, old, &raw mut size, ptr::null_mut(), 0) };

        assert_eq!((error, decay_ms), (0, 1000));
    }
}
