//! Releases the pages of the executable that are only needed during startup.
#![allow(unsafe_code)]

/// Unmaps the executable's code and constants, so that the node's resident set omits pages that only startup
/// touched: the embedded daemon, the argument parser and the OpenAPI generator. Pages that are used again are
/// faulted back in from the page cache, where the runner keeps them.
pub fn unmap_program() {
    // Linker-defined symbols. All data that is ever written, including relocations, lies after `etext`.
    unsafe extern "C" {
        static __executable_start: u8;
        static etext: u8;
    }
    let (start, page) = (&raw const __executable_start, rustix::param::page_size());
    let bytes = ((&raw const etext).addr() - start.addr()) / page * page;
    // SAFETY: the range covers only whole, unmodified pages that are backed by the executable file.
    unsafe { libc::madvise(start.cast_mut().cast(), bytes, libc::MADV_DONTNEED) };
}
